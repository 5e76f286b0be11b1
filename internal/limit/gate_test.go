package limit

import (
	"fmt"
	"net"
	"net/netip"
	"testing"

	"google.golang.org/grpc/peer"
)

func tcpAddr(ip string) net.Addr { return &net.TCPAddr{IP: net.ParseIP(ip)} }

func TestReservedSourceSurvivesManyAddresses(t *testing.T) {
	g := NewGate(100)
	g.Reserve([]netip.Addr{netip.MustParseAddr("::ffff:10.0.0.1")})
	evicted := 0
	for range reservedConns + 3 {
		g.Admit(tcpAddr("10.0.0.1"), func() { evicted++ })
	}
	for i := range 1000 {
		g.Admit(tcpAddr(fmt.Sprintf("2001:db8:%x::1", i)), func() {})
	}
	if evicted != 3 || g.Len() != 100 {
		t.Errorf("evicted %d reserved connections and holds %d, want the 3 beyond the reserve and 100", evicted, g.Len())
	}
}

func TestReservedAddressIsApartFromItsPrefix(t *testing.T) {
	g := NewGate(100)
	g.Reserve([]netip.Addr{netip.MustParseAddr("2001:db8::1")})
	g.Admit(tcpAddr("2001:db8::1"), func() { t.Error("a neighbor evicted the reserved address") })
	g.Admit(tcpAddr("2001:db8:1::1"), func() { t.Error("one prefix evicted another") })
	for i := range 1000 {
		g.Admit(tcpAddr(fmt.Sprintf("2001:db8::1:%x", i)), func() {})
	}
}

type fakeConn struct {
	net.Conn
	remote net.Addr
	closed bool
}

func (c *fakeConn) RemoteAddr() net.Addr { return c.remote }
func (c *fakeConn) Close() error         { c.closed = true; return nil }

func TestProtectionIsBounded(t *testing.T) {
	p := NewPort(1, nil)
	open := func() (*fakeConn, net.Conn) {
		raw := &fakeConn{remote: tcpAddr("127.0.0.1")}
		c := p.admit(raw)
		p.Protect(peer.NewContext(t.Context(), &peer.Peer{Addr: c.RemoteAddr()}))
		return raw, c
	}
	first, wrapped := open()
	second, _ := open()
	open()
	if first.closed || !second.closed {
		t.Errorf("closed = %v and %v, want only the connection beyond the limit evicted", first.closed, second.closed)
	}
	_ = wrapped.Close()
	successor, _ := open()
	open()
	if successor.closed {
		t.Error("a closed connection kept its protection")
	}
}

func TestRateLeavesRoomForOtherSources(t *testing.T) {
	r := NewRate(0, 10)
	allow := func(ip string) bool {
		return r.AllowSource(peer.NewContext(t.Context(), &peer.Peer{Addr: tcpAddr(ip)}))
	}
	for n := 0; allow("10.0.0.1"); n++ {
		if n > 1000 {
			t.Fatal("the flood is not limited")
		}
	}
	// Any one source may share the flood's slot.
	if !allow("10.0.0.2") && !allow("10.0.0.3") && !allow("10.0.0.4") {
		t.Error("the flood locked out other sources")
	}
}
