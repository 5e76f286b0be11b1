package limit

import (
	"bytes"
	"errors"
	"io"
	"testing"
)

// A recordReader stands for TLS. It returns a byte for each record of the given size.
type recordReader struct {
	below io.Reader
	size  int64
}

func (r recordReader) Read([]byte) (int, error) {
	if _, err := io.CopyN(io.Discard, r.below, r.size); err != nil {
		return 0, err
	}
	return 1, nil
}

type readerFunc func([]byte) (int, error)

func (f readerFunc) Read(p []byte) (int, error) { return f(p) }

func TestUnfinishedMessageAfterHandshakeIsBounded(t *testing.T) {
	for size, want := range map[int64]error{17 << 10: nil, 256 << 10: errNoPlaintext} {
		var p Progress
		peer := bytes.NewReader(make([]byte, 1<<20))
		below := readerFunc(func(b []byte) (int, error) { return p.Read(b, peer.Read) })
		if _, err := io.ReadAll(p.Watch(recordReader{below, size})); !errors.Is(err, want) {
			t.Errorf("with %d bytes for each read: %v, want %v", size, err, want)
		}
	}
}
