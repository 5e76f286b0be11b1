package limit

import (
	"bytes"
	"errors"
	"io"
	"testing"
	"testing/iotest"
)

func TestHandshakeIsBounded(t *testing.T) {
	var h Handshake
	peer, buf := bytes.NewReader(make([]byte, 256<<10)), make([]byte, 5000)
	var total int
	for {
		n, err := h.Read(buf, peer.Read)
		total += n
		if err != nil {
			if !errors.Is(err, ErrHandshakeTooLarge) || total != maxHandshakeBytes {
				t.Errorf("after %d bytes: %v", total, err)
			}
			return
		}
	}
}

func TestHellosAreCountedAcrossRecordsAndReads(t *testing.T) {
	hello := append([]byte{handshakeRecord, 3, 3, 4, 0}, make([]byte, 1<<10)...)
	// The body of another record may look like a header.
	other := []byte{23, 3, 3, 0, 5, handshakeRecord, 3, 3, 255, 255}
	for records, want := range map[int]error{6: nil, 7: ErrHandshakeTooLarge} {
		var h Handshake
		peer := iotest.OneByteReader(bytes.NewReader(bytes.Repeat(append(other, hello...), records)))
		_, err := io.ReadAll(readerFunc(func(p []byte) (int, error) { return h.Read(p, peer.Read) }))
		if !errors.Is(err, want) {
			t.Errorf("%d KiB of hellos: %v, want %v", records, err, want)
		}
	}
}

type readerFunc func([]byte) (int, error)

func (f readerFunc) Read(p []byte) (int, error) { return f(p) }
