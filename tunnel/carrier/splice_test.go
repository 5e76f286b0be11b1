//go:build linux

package carrier

import (
	"context"
	"io"
	"net"
	"testing"
	"time"

	"trivet/test/kit/tcptest"
	"trivet/test/kit/wait"
	"trivet/tunnel"
)

func TestSpliceMatchesPlainProxy(t *testing.T) {
	for name, wrap := range map[string]func(*net.TCPConn) net.Conn{
		"socket":         func(c *net.TCPConn) net.Conn { return c },
		"wrapped socket": func(c *net.TCPConn) net.Conn { return struct{ *net.TCPConn }{c} },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newFixture(t).start()
			proxy := func(a, b *net.TCPConn) {
				opener, acceptor := f.inbound()
				f.spliceConn(t.Context(), opener, wrap(a))
				f.spliceConn(t.Context(), acceptor, wrap(b))
			}
			check(t, tcptest.Compare(t, proxy))
			tcptest.EarlyResponse(t, proxy)
			wait.Until(t, "all streams to end", func() bool { return f.client.Stats().Streams+f.node.Stats().Streams == 0 })
		})
	}
}

func TestSpliceReturnsNilAfterHalfCloses(t *testing.T) {
	f := newFixture(t).start()
	a, b := f.inbound()
	caller, nodeResult := f.splice(t.Context(), a)
	server, clientResult := f.splice(t.Context(), b)
	check(t, caller.CloseWrite())
	check(t, readAll(t, server, ""))
	send(t, server, "response")
	check(t, server.Close())
	check(t, readAll(t, caller, "response"))
	check(t, receive(t, nodeResult))
	check(t, receive(t, clientResult))
}

// TestAbortEndsStalledSplice checks that applications which do not read cannot delay
// a revocation or a shutdown, and that they see a reset.
func TestAbortEndsStalledSplice(t *testing.T) {
	for _, reason := range []string{"ABORTED: stream canceled", "UNAVAILABLE: tunnel closed"} {
		t.Run(reason, func(t *testing.T) {
			f := newFixture(t).start()
			a, b := f.inbound()
			ctx, revoke := context.WithCancel(t.Context())
			defer revoke()
			caller, nodeResult := f.splice(ctx, a)
			server, clientResult := f.splice(t.Context(), b)
			check(t, exchange(caller, server, 10))
			for chunk := make([]byte, 1<<20); ; {
				check(t, caller.SetWriteDeadline(time.Now().Add(100*time.Millisecond)))
				if n, _ := caller.Write(chunk); n == 0 {
					break
				}
			}
			if reason == "ABORTED: stream canceled" {
				revoke()
			} else {
				f.client.Close()
			}
			wantReason(t, receive(t, nodeResult), reason)
			wantReason(t, receive(t, clientResult), reason)
			for _, c := range []net.Conn{caller, server} {
				_, err := io.Copy(io.Discard, c)
				wantReset(t, err)
			}
		})
	}
}

func TestSpliceGivesUpOnStalledReaderAfterReset(t *testing.T) {
	simulateStream(t, func(t *testing.T, f *fixture, a, b *Stream) {
		_, conn := net.Pipe()
		result := f.spliceConn(t.Context(), b, conn)
		send(t, a, "unread")
		a.Reset(nil)
		time.Sleep(tunnel.DrainTimeout)
		wantReset(t, receive(t, result))
	})
}

func TestWithdrawalReturnsSocket(t *testing.T) {
	t.Parallel()
	f := newFixture(t).start()
	f.eachRelay((*relay).kill)
	caller, conn := tcptest.Pair(t)
	checkWithdrawal(f, caller, conn, 1<<20)
}
