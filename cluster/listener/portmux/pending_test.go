package portmux

import (
	"crypto/tls"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"trivet/internal/rpc/admission"
)

type fromAddress struct {
	net.Conn
	host byte
}

func (f fromAddress) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(10, 0, 0, f.host)} }

func TestHandshakeFloodDelaysOnlyItself(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := New(nil, &tls.Config{MinVersion: tls.VersionTLS13}, Options{})
		m.handshakes = admission.NewRate(10, 10)
		handshakes := func(host byte, n int) time.Duration {
			start := time.Now()
			for range n {
				c := &conn{Conn: fromAddress{host: host}, routing: t.Context()}
				if err := m.awaitTurn(c); err != nil {
					t.Fatal(err)
				}
				c.yieldTurn()
			}
			return time.Since(start)
		}
		// One of two addresses shares the flood's allowance only once in a million.
		flood, quiet := handshakes(1, 100), min(handshakes(2, 3), handshakes(3, 3))
		if flood < 5*time.Second || quiet > 0 {
			t.Errorf("the flood waited %s and a quiet address %s", flood, quiet)
		}
	})
}
