//go:build e2e

package sklookup

import (
	"errors"
	"net"
	"net/netip"
	"testing"

	"golang.org/x/sys/unix"

	"trivet/internal/sys/netns"
	"trivet/test/kit/stealtest"
)

func TestPodLocalConnections(t *testing.T) {
	r := newFixture(t)
	stealtest.CheckPodLocal(t, r.Network, r.backend)
	if n := stealtest.ReadStats(t, r.att).Exempt; n < 5 {
		t.Errorf("Stats.Exempt = %d, want at least 5", n)
	}
}

func TestDialAppFindsTheApp(t *testing.T) {
	r := newFixture(t)
	second := r.End.V4.Next()
	r.Pod.AddAddress(t, r.End.Iface, netip.PrefixFrom(second, 24))
	stealtest.Serve(t, r.backend.Listener(), "steal")
	v4, v6 := r.End.V4.String(), r.End.V6.String()
	for i, tc := range []struct {
		name, network, listen string
		dst                   netip.Addr
	}{
		{"any IPv4", "tcp4", "", r.End.V4},
		{"any IPv6", "tcp6", "", r.End.V6},
		{"any, by IPv4", "tcp", "", r.End.V4},
		{"any, by IPv6", "tcp", "", r.End.V6},
		{"only the pod's IPv4", "tcp", v4, r.End.V4},
		{"only the pod's IPv6", "tcp", v6, r.End.V6},
		{"secondary address", "tcp", second.String(), second},
		{"mapped address", "tcp", v4, netip.AddrFrom16(r.End.V4.As16())},
	} {
		t.Run(tc.name, func(t *testing.T) {
			port := uint16(8000 + i)
			address := net.JoinHostPort(tc.listen, stealtest.PortString(port))
			r.StartApp(t, tc.network, address, "app")
			r.arm(t, port)
			app, err := r.backend.DialApp(t.Context(), netip.AddrPortFrom(tc.dst, port), stealtest.Source)
			if err != nil {
				t.Fatal(err)
			}
			defer app.Conn.Close()
			if got := stealtest.ReadName(t, app.Conn); got != "app" {
				t.Errorf("unexpected responder %s", got)
			}
		})
	}
}

func TestDialAppDoesNotExposeLoopback(t *testing.T) {
	r := newFixture(t)
	r.StartApp(t, "tcp", "127.0.0.1:8080", "app")
	r.StartApp(t, "tcp", "[::1]:8080", "app")
	for _, dst := range []netip.AddrPort{
		r.V4(8080), r.V6(8080), netip.MustParseAddrPort("192.0.2.1:8080"), netip.MustParseAddrPort("127.0.0.1:8080"),
	} {
		if app, err := r.backend.DialApp(t.Context(), dst, stealtest.Source); err == nil {
			app.Conn.Close()
			t.Errorf("DialApp(%v) reached a loopback listener", dst)
		}
	}
}

func TestDialAppWithoutApp(t *testing.T) {
	r := newFixture(t)
	stealtest.Serve(t, r.backend.Listener(), "steal")
	r.arm(t, 8080)
	for _, dst := range []netip.AddrPort{r.V4(8080), r.V6(8080)} {
		app, err := r.backend.DialApp(t.Context(), dst, stealtest.Source)
		if !errors.Is(err, unix.ECONNREFUSED) {
			t.Errorf("DialApp(%v) = %v, %v; want ECONNREFUSED", dst, app, err)
		}
		if got := r.Responder(t, dst); got != "steal" {
			t.Errorf("%v from outside: responder = %s, want steal", dst, got)
		}
	}
	for _, dst := range []netip.AddrPort{{}, netip.MustParseAddrPort("0.0.0.0:80"), r.V4(0)} {
		if app, err := r.backend.DialApp(t.Context(), dst, stealtest.Source); err == nil {
			app.Conn.Close()
			t.Errorf("connected to %v", dst)
		}
	}
}

// Opens more connections than there are ephemeral ports, across two destinations.
func TestDialAppDoesNotUseUpPorts(t *testing.T) {
	r := newFixture(t)
	r.Pod.Sysctl(t, "ipv4/ip_local_port_range", "50000 50009")
	for _, port := range []uint16{8080, 9090} {
		ln, err := netns.Listen(t.Context(), r.Pod.NS, "tcp", ":"+stealtest.PortString(port))
		if err != nil {
			t.Fatal(err)
		}
		defer ln.Close()
		for range 8 {
			app, err := r.backend.DialApp(t.Context(), r.V4(port), stealtest.Source)
			if err != nil {
				t.Fatal(err)
			}
			defer app.Conn.Close()
		}
	}
}
