package portmux

import (
	"crypto/tls"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"golang.org/x/time/rate"

	"trivet/internal/limit"
)

type fromAddress struct {
	net.Conn
	host byte
}

func (f fromAddress) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(10, 0, 0, f.host)} }

func TestHandshakeFloodDelaysOnlyItself(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := New(nil, &tls.Config{MinVersion: tls.VersionTLS13}, Options{})
		m.signers, m.handshakes = limit.NewTurns[limit.Party](1), rate.NewLimiter(10, 1)
		var flooded atomic.Int32
		handshake := func(host byte, tenant string) {
			c := &conn{Conn: fromAddress{host: host}, tenant: tenant, routing: t.Context()}
			if err := m.awaitTurn(c); err != nil {
				t.Error(err)
			}
			c.yieldTurn()
		}
		var flood sync.WaitGroup
		defer flood.Wait()
		for range 1000 {
			flood.Go(func() {
				handshake(1, "")
				flooded.Add(1)
			})
		}
		synctest.Wait()
		const users = 20
		for range users {
			handshake(2, "")
		}
		if n := flooded.Load(); n > 3*users {
			t.Errorf("the flood made %d handshakes while another address made %d", n, users)
		}

		// All users of port-forwards have one address. This tenant is not the newest there.
		var tenant sync.WaitGroup
		for range users {
			tenant.Go(func() { handshake(1, "alice") })
		}
		synctest.Wait()
		before := flooded.Load()
		for range 1000 {
			flood.Go(func() {
				handshake(1, "")
				flooded.Add(1)
			})
		}
		tenant.Wait()
		if n := flooded.Load() - before; n > 3*users {
			t.Errorf("the flood made %d handshakes while a tenant at its address made %d", n, users)
		}
	})
}
