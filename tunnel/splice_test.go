//go:build linux

package tunnel

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"syscall"
	"testing"

	"trivet/test/kit/tcptest"
)

func TestSpliceMatchesPlainProxy(t *testing.T) {
	var wg sync.WaitGroup
	t.Cleanup(wg.Wait)
	proxy := func(a, b *net.TCPConn) { wg.Go(func() { Splice(t.Context(), a, b) }) }
	if err := tcptest.Compare(t, proxy); err != nil {
		t.Error(err)
	}
	tcptest.EarlyResponse(t, proxy)
}

func TestCanceledSpliceResetsBothSides(t *testing.T) {
	caller, a := tcptest.Pair(t)
	server, b := tcptest.Pair(t)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	Splice(ctx, a, b)
	for _, c := range []net.Conn{caller, server} {
		if _, err := io.ReadAll(c); !errors.Is(err, syscall.ECONNRESET) {
			t.Errorf("ReadAll() = %v, want a reset", err)
		}
	}
}

func TestResetGuard(t *testing.T) {
	for want, end := range map[error]func(net.Conn){
		syscall.ECONNRESET: Reset,
		io.EOF:             func(c net.Conn) { c.Close() },
	} {
		conn, peer := tcptest.Pair(t)
		end(peer)
		var guard ResetGuard
		var err error
		for err == nil {
			_, err = guard.Write(func() (int, error) { return conn.Write([]byte("x")) })
		}
		_, err = conn.Read(make([]byte, 1))
		if got := guard.ReadError(conn, err); !errors.Is(got, want) {
			t.Errorf("ReadError(%v) = %v, want %v", err, got, want)
		}
	}
}
