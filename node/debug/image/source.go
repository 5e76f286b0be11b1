package image

import (
	"bufio"
	"bytes"
	"errors"
	"io"

	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/zstd"
)

const (
	// maxWindow bounds the memory that a zstd stream may ask for.
	maxWindow = 128 << 20
	// ratioFrom is how much may come out before the ratio counts, and maxRatio how many
	// times more than went in: programs and their data shrink to a fifth, zeros to a
	// thousandth.
	ratioFrom = 256 << 20
	maxRatio  = 200
)

var (
	magicGzip = []byte{0x1f, 0x8b}
	magicZstd = []byte{0x28, 0xb5, 0x2f, 0xfd}
)

// foreign are compressions that are not read, by how they begin.
var foreign = map[string][]byte{"xz": {0xfd, '7', 'z', 'X', 'Z', 0}, "bzip2": []byte("BZh"), "lz4": {0x04, 0x22, 0x4d, 0x18}}

// input counts what is read, and remembers why it could not be.
type input struct {
	r   io.Reader
	n   int64
	err error // other than the end
}

func (i *input) Read(p []byte) (int, error) {
	n, err := i.r.Read(p)
	i.n += int64(n)
	if err != nil && !errors.Is(err, io.EOF) {
		i.err = err
	}
	return n, err
}

// expanded is a stream without its compression, if it had one.
type expanded struct {
	io.Reader
	in    *input
	n     int64
	plain bool
	close func()
}

// expand finds out whether in is compressed. The caller closes the result.
func expand(in *input) (*expanded, error) {
	buf := bufio.NewReaderSize(in, 64<<10)
	begin, err := buf.Peek(6)
	if err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	out := &expanded{in: in, close: func() {}}
	for name, magic := range foreign {
		if bytes.HasPrefix(begin, magic) {
			return nil, refuse("the archive is compressed with %s; gzip and zstd are read", name)
		}
	}
	switch {
	case bytes.HasPrefix(begin, magicGzip):
		z, err := gzip.NewReader(buf)
		if err != nil {
			return nil, refuse("the archive is damaged: %w", err)
		}
		out.Reader = z
	case bytes.HasPrefix(begin, magicZstd):
		z, err := zstd.NewReader(buf, zstd.WithDecoderConcurrency(1), zstd.WithDecoderLowmem(true), zstd.WithDecoderMaxWindow(maxWindow))
		if err != nil {
			return nil, refuse("the archive is damaged: %w", err)
		}
		out.Reader, out.close = z, z.Close
	default:
		out.Reader, out.plain = buf, true
	}
	return out, nil
}

func (e *expanded) Read(p []byte) (int, error) {
	n, err := e.Reader.Read(p)
	e.n += int64(n)
	if !e.plain && e.n > ratioFrom && e.n/maxRatio > e.in.n {
		return n, refuse("what is compressed here expands to more than %d times its size, which no image does", maxRatio)
	}
	return n, err
}

// isCompressed tells whether a layer begins as a compressed one does.
func isCompressed(begin []byte) bool {
	return bytes.HasPrefix(begin, magicGzip) || bytes.HasPrefix(begin, magicZstd)
}
