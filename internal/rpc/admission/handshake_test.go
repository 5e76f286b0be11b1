package admission

import (
	"bytes"
	"errors"
	"testing"
)

func TestHandshakeIsBounded(t *testing.T) {
	var h Handshake
	defer h.Yield()
	peer, buf := bytes.NewReader(make([]byte, 256<<10)), make([]byte, 5000)
	var total int
	for {
		n, err := h.Read(buf, peer.Read)
		total += n
		if err != nil {
			if !errors.Is(err, ErrHandshakeTooLarge) || total != maxHandshakeBytes || len(largeHandshakes) != 0 {
				t.Errorf("after %d bytes, with %d turns: %v", total, len(largeHandshakes), err)
			}
			return
		}
		if hasTurn, isLarge := len(largeHandshakes) == 1, total > smallHandshakeBytes; hasTurn != isLarge {
			t.Fatalf("after %d bytes: %d turns", total, len(largeHandshakes))
		}
	}
}
