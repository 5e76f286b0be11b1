package hop

import (
	"context"
	"os"
	"path/filepath"
	"testing"
)

func TestAllocated(t *testing.T) {
	dir, err := os.MkdirTemp("", "") // t.TempDir is too long for a socket path
	if err != nil {
		t.Fatal(err)
	}
	defer os.RemoveAll(dir)
	h := Hop{AllocSocket: filepath.Join(dir, "socket")}
	if err := os.WriteFile(h.AllocSocket, nil, 0o600); err != nil { // simulate a stale socket
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	wait, err := h.serveAllocated(ctx)
	if err != nil {
		t.Fatal(err)
	}
	read := func() uint64 {
		n, err := Allocated(h.AllocSocket)
		if err != nil {
			t.Fatal(err)
		}
		return n
	}
	const size = 64 << 20
	before := read()
	sink = make([]byte, size)
	if got := read() - before; got < size || got > 2*size {
		t.Errorf("Allocated() grew by %d, want about %d", got, size)
	}
	cancel()
	wait()
	if _, err := Allocated(h.AllocSocket); err == nil {
		t.Error("Allocated() succeeded after the server stopped")
	}
}

// sink keeps the compiler from eliminating the test's allocation.
var sink []byte
