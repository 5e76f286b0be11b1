//go:build linux

package traffic

import (
	"io"
	"net"
	"net/netip"
	"testing"

	"trivet/node/traffic/steal/proxy"
	"trivet/test/kit/tcptest"
)

func TestProxyCountersOutliveBackend(t *testing.T) {
	ln, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	noApp := netip.MustParseAddrPort(tcptest.ReserveAddr(t))
	p := proxy.New(proxy.Config{Routes: []proxy.Route{{Listener: ln, App: noApp}}})
	a := newPodAttacher(nil, false)
	b := a.track(p)
	// The reset can arrive before Dial returns.
	if conn, err := net.Dial("tcp", ln.Addr().String()); err == nil {
		_, _ = io.ReadAll(conn)
		conn.Close()
	}
	for closes := range 3 {
		if got := a.sumProxyStats(); got != (proxy.Stats{Refused: 1}) {
			t.Errorf("after %d closes: %+v, want one refusal", closes, got)
		}
		_ = b.Close()
	}
}
