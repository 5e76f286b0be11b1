package image

import (
	"bufio"
	"bytes"
	"errors"
	"io"

	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/zstd"
)

// maxWindow bounds the memory that a zstd stream may ask for.
const maxWindow = 128 << 20

var (
	magicGzip = []byte{0x1f, 0x8b}
	magicZstd = []byte{0x28, 0xb5, 0x2f, 0xfd}
)

// unsupportedMagic identifies compression formats that are rejected by name.
var unsupportedMagic = map[string][]byte{"xz": {0xfd, '7', 'z', 'X', 'Z', 0}, "bzip2": []byte("BZh"), "lz4": {0x04, 0x22, 0x4d, 0x18}}

// countingReader counts the bytes read and records read errors.
type countingReader struct {
	r   io.Reader
	n   int64
	err error // never io.EOF
}

func (i *countingReader) Read(p []byte) (int, error) {
	n, err := i.r.Read(p)
	i.n += int64(n)
	// Input too short for a magic number counts as uncompressed, and fails as such.
	if err != nil && !errors.Is(err, io.EOF) {
		i.err = err
	}
	return n, err
}

// decompress detects the compression format of r. The caller must close the
// result.
func decompress(r io.Reader) (io.ReadCloser, error) {
	buf := bufio.NewReaderSize(r, 64<<10)
	head, err := buf.Peek(6)
	if err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	for name, magic := range unsupportedMagic {
		if bytes.HasPrefix(head, magic) {
			return nil, invalidError("unsupported compression %s; use gzip or zstd", name)
		}
	}
	switch {
	case bytes.HasPrefix(head, magicGzip):
		z, err := gzip.NewReader(buf)
		if err != nil {
			return nil, invalidError("archive is corrupt: %w", err)
		}
		return z, nil
	case bytes.HasPrefix(head, magicZstd):
		z, err := zstd.NewReader(buf, zstd.WithDecoderConcurrency(1), zstd.WithDecoderLowmem(true), zstd.WithDecoderMaxWindow(maxWindow))
		if err != nil {
			return nil, invalidError("archive is corrupt: %w", err)
		}
		return z.IOReadCloser(), nil
	}
	return io.NopCloser(buf), nil
}

// isCompressed reports whether head starts with the gzip or zstd magic number.
func isCompressed(head []byte) bool {
	return bytes.HasPrefix(head, magicGzip) || bytes.HasPrefix(head, magicZstd)
}
