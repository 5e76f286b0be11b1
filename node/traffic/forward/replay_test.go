//go:build linux

package forward

import (
	"io"
	"testing"

	"trivet/internal/fairshare"
	"trivet/tunnel"
)

func TestReplayIsChargedUntilItIsRead(t *testing.T) {
	const size = 136 << 10
	pool := fairshare.NewPool(fairshare.Bytes(4<<20), 1)
	near, far := tunnel.Pipe()
	far.Close()
	c := &connection{inbound: inbound{conn: near, account: pool.Open("shop").Child()}, replay: [][]byte{make([]byte, size)}}
	caller, _, _ := c.withReplay()
	if used, _ := pool.Usage(); used.Bytes != size || c.replay != nil {
		t.Errorf("the pod pays for %d bytes, want %d; the connection keeps them: %t", used.Bytes, size, c.replay != nil)
	}
	n, _ := io.Copy(io.Discard, caller)
	if used, _ := pool.Usage(); n != size || used.Bytes != 0 {
		t.Errorf("after reading %d bytes, the pod pays for %d", n, used.Bytes)
	}
}
