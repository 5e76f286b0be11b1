package limit

import (
	"bytes"
	"errors"
	"io"
	"net"
	"slices"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"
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
			if !errors.Is(err, ErrHandshakeTooLarge) || total != maxHandshakeBytes || turnsInUse() != 0 {
				t.Errorf("after %d bytes, with %d turns: %v", total, turnsInUse(), err)
			}
			return
		}
		if hasTurn, isLarge := turnsInUse() == 1, total > smallHandshakeBytes; hasTurn != isLarge {
			t.Fatalf("after %d bytes: %d turns", total, turnsInUse())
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

func turnsInUse() int {
	largeHandshakes.mu.Lock()
	defer largeHandshakes.mu.Unlock()
	return 2 - largeHandshakes.free
}

func TestFloodOfLargeHandshakesDelaysOnlyItself(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		served := make(chan string)
		start := func(tenant string) {
			h := Handshake{Party: Party{Tenant: tenant}, Context: t.Context()}
			defer h.Yield()
			large := make([]byte, 2*smallHandshakeBytes)
			if _, err := h.Read(large, bytes.NewReader(large).Read); err == nil {
				served <- tenant
			}
		}
		for range 2 * maxWaiting {
			go start("mallory")
		}
		synctest.Wait()
		go start("alice")
		var order []string
		for range maxWaiting + 3 {
			synctest.Wait()
			order = append(order, <-served)
		}
		if i := slices.Index(order, "alice"); i < 0 || i > 4 {
			t.Errorf("the other tenant had turn %d", i)
		}
	})
}

func TestPeerCannotBlockAnAlert(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for record, want := range map[byte]time.Duration{handshakeRecord: time.Minute, encryptedRecord: alertTimeout} {
			conn, _ := net.Pipe()
			start := time.Now()
			_ = conn.SetDeadline(start.Add(time.Minute))
			var h Handshake
			_, _ = h.Read(make([]byte, 16), bytes.NewReader([]byte{record, 3, 3, 0, 1, 0}).Read)
			h.LimitAlert(conn)
			if _, err := conn.Write([]byte{0}); err == nil || time.Since(start) != want {
				t.Errorf("after a record of type %d, a write ended with %v in %v, want a timeout in %v", record, err, time.Since(start), want)
			}
		}
	})
}
