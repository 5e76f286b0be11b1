//go:build linux

package relay

import (
	"bytes"
	"io"
	"math/rand/v2"
	"sync/atomic"
	"testing"

	"trivet/test/kit/tcptest"
)

func TestOnlyBulkDataUsesPipes(t *testing.T) {
	sender, from := tcptest.Pair(t)
	receiver, to := tcptest.Pair(t)
	fromRaw, _ := from.SyscallConn() // fails only for a nil connection
	toRaw, _ := to.SyscallConn()
	var pool chunkPool
	defer pool.close()
	done := make(chan error, 1)
	go func() { done <- pool.copy(toRaw, fromRaw, new(atomic.Uint64)) }()

	random := rand.NewChaCha8([32]byte{})
	for _, step := range []struct{ size, pipes int }{{100, 0}, {bulkBytes - 1, 0}, {1 << 20, 1}, {100, 1}, {100, 1}, {1<<20 + 1, 1}} {
		want, got := make([]byte, step.size), make([]byte, step.size)
		_, _ = random.Read(want)
		go func() { _, _ = sender.Write(want) }() // a failure shows in the read
		if _, err := io.ReadFull(receiver, got); err != nil || !bytes.Equal(got, want) {
			t.Fatalf("%d bytes did not arrive intact: %v", step.size, err)
		}
		pool.mu.Lock()
		pipes := pool.pipes
		pool.mu.Unlock()
		if pipes != step.pipes {
			t.Errorf("after %d bytes, the pool has %d pipes, want %d", step.size, pipes, step.pipes)
		}
	}
	sender.Close()
	if err := <-done; err != nil {
		t.Errorf("copy() = %v, want nil at EOF", err)
	}
}
