package archive

import (
	"archive/tar"
	"bytes"
	"errors"
	"fmt"
	"io"
	"strconv"
	"time"
)

const (
	blockSize = 512
	sizeField = 124
	sizeBytes = 12
	// trailerSize is the length of the zeros that end a tar.
	trailerSize = 2 * blockSize
)

// newHeader returns the canonical header of a file, which readers compare byte for byte.
func newHeader(name string, size int64) *tar.Header {
	return &tar.Header{Format: tar.FormatUSTAR, Typeflag: tar.TypeReg, Name: name, Size: size, Mode: 0o600, ModTime: time.Unix(0, 0)}
}

func writeFile(out *tar.Writer, name string, content []byte) error {
	if err := out.WriteHeader(newHeader(name, int64(len(content)))); err != nil {
		return err
	}
	_, err := out.Write(content)
	return err
}

func padding(size int64) int64 { return (blockSize - size%blockSize) % blockSize }

// A tarReader accepts only canonical headers, and zeros as padding.
type tarReader struct{ r io.Reader }

// begin reads a header and returns the size of the file.
func (t *tarReader) begin(name string, limit int64) (int64, error) {
	var raw [blockSize]byte
	if _, err := io.ReadFull(t.r, raw[:]); err != nil {
		return 0, fmt.Errorf("%w: read the header of %s: %w", ErrDamaged, name, err)
	}
	digits := bytes.TrimRight(raw[sizeField:sizeField+sizeBytes], "\x00 ")
	size, err := strconv.ParseInt(string(digits), 8, 64)
	if err != nil || size < 0 {
		return 0, fmt.Errorf("%w: missing or invalid header for %s", ErrDamaged, name)
	}
	var want bytes.Buffer
	if err := tar.NewWriter(&want).WriteHeader(newHeader(name, size)); err != nil || !bytes.Equal(raw[:], want.Bytes()) {
		return 0, fmt.Errorf("%w: missing or invalid header for %s", ErrDamaged, name)
	}
	if size > limit {
		return 0, fmt.Errorf("%s is %d bytes, exceeding the limit of %d", name, size, limit)
	}
	return size, nil
}

func (t *tarReader) pad(size int64) error { return t.zeros(padding(size)) }

func (t *tarReader) zeros(n int64) error {
	raw := make([]byte, n)
	if _, err := io.ReadFull(t.r, raw); err != nil {
		return fmt.Errorf("%w: truncated: %w", ErrDamaged, err)
	}
	if len(bytes.Trim(raw, "\x00")) > 0 {
		return fmt.Errorf("%w: nonzero padding", ErrDamaged)
	}
	return nil
}

func (t *tarReader) file(name string, limit int64) ([]byte, error) {
	size, err := t.begin(name, limit)
	if err != nil {
		return nil, err
	}
	content := make([]byte, size)
	if _, err := io.ReadFull(t.r, content); err != nil {
		return nil, fmt.Errorf("%w: read %s: %w", ErrDamaged, name, err)
	}
	return content, t.pad(size)
}

func (t *tarReader) end() error {
	if err := t.zeros(trailerSize); err != nil {
		return err
	}
	var one [1]byte
	switch n, err := t.r.Read(one[:]); {
	case n > 0:
		return fmt.Errorf("%w: trailing data", ErrDamaged)
	case err != nil && !errors.Is(err, io.EOF):
		return fmt.Errorf("read the end of the snapshot archive: %w", err)
	}
	return nil
}
