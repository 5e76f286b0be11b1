//go:build linux

package stealtest

import (
	"context"
	"io"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"

	"trivet/node/traffic/steal"
)

// CheckFallback checks that b can steal a connection to dst and forward it to a
// server named "app". Like the other checks, it needs a fresh heartbeat.
func CheckFallback(t *testing.T, b steal.Backend, dst netip.AddrPort, dial func() net.Conn) {
	t.Helper()
	if err := b.Arm(steal.TCPKey(dst)); err != nil {
		t.Fatal(err)
	}
	downstream := dial()
	conn, err := b.Listener().Accept()
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), Timeout)
	defer cancel()
	reached, err := b.DialApp(ctx, steal.OriginalDst(conn), steal.SourceAddr(conn))
	if err != nil {
		t.Fatal(err)
	}
	app := reached.Conn
	var wg sync.WaitGroup
	wg.Go(func() { _, _ = io.Copy(app, conn); app.Close() })
	wg.Go(func() { _, _ = io.Copy(conn, app); conn.Close() })
	if got := ReadName(t, downstream); got != "app" {
		t.Errorf("unexpected responder %s", got)
	}
	downstream.Close()
	wg.Wait()
}

// CheckSharedNamespace checks that two backends in one namespace are independent.
// closeA closes the attachment of a.
func CheckSharedNamespace(t *testing.T, n *Network, a, b steal.Backend, closeA func() error) {
	t.Helper()
	for port, w := range map[uint16]steal.Backend{8080: a, 9090: b} {
		name := "steal " + PortString(port)
		n.StartApp(t, "tcp", ":"+PortString(port), "app "+PortString(port))
		for _, k := range steal.AnyAddress(port) {
			if err := w.Arm(k); err != nil {
				t.Fatal(err)
			}
		}
		Serve(t, w.Listener(), name)
	}
	responders := func() []string {
		return []string{n.Responder(t, n.V4(8080)), n.Responder(t, n.V6(9090))}
	}
	if got := responders(); !slices.Equal(got, []string{"steal 8080", "steal 9090"}) {
		t.Errorf("responders = %s, want both stolen", strings.Join(got, " and "))
	}
	if err := closeA(); err != nil {
		t.Fatal(err)
	}
	if got := responders(); !slices.Equal(got, []string{"app 8080", "steal 9090"}) {
		t.Errorf("after closing the first: responders = %s, want only the second stolen", strings.Join(got, " and "))
	}
}

// CheckPodLocal checks that b steals the connections that the pod makes to itself,
// except the connections of DialApp, and leaves its outbound connections alone.
func CheckPodLocal(t *testing.T, n *Network, b steal.Backend) {
	t.Helper()
	n.StartApp(t, "tcp", ":8080", "app")
	(&Network{Pod: n.Downstream}).StartApp(t, "tcp", ":8080", "remote")
	pooled := DialIn(t, n.Pod.NS, n.V4(8080))
	ReadName(t, pooled)
	Serve(t, b.Listener(), "steal")
	for _, k := range steal.AnyAddress(8080) {
		if err := b.Arm(k); err != nil {
			t.Fatal(err)
		}
	}
	for _, dst := range []netip.AddrPort{
		n.V4(8080), n.V6(8080), netip.MustParseAddrPort("127.0.0.1:8080"), netip.MustParseAddrPort("127.0.0.2:8080"),
		netip.MustParseAddrPort("[::1]:8080"),
	} {
		if got := ReadName(t, DialIn(t, n.Pod.NS, dst)); got != "steal" {
			t.Errorf("%v from the pod: responder = %s, want steal", dst, got)
		}
		if got := readAppName(t, b, dst); got != "app" {
			t.Errorf("DialApp(%v): responder = %s, want app", dst, got)
		}
	}
	if got := ReadName(t, DialIn(t, n.Pod.NS, netip.AddrPortFrom(n.DownstreamV4, 8080))); got != "remote" {
		t.Errorf("outbound connection: responder = %s, want remote", got)
	}
	if got := ReadName(t, pooled); got != "app" {
		t.Errorf("established connection: responder = %s, want app", got)
	}
	n.StartApp(t, "tcp4", ":9090", "IPv4 app")
	if got := readAppName(t, b, netip.MustParseAddrPort("[::1]:9090")); got != "IPv4 app" {
		t.Errorf("DialApp(localhost): responder = %s, want IPv4 app", got)
	}
}

// readAppName calls DialApp for a pod-local caller and returns the responder's name.
func readAppName(t *testing.T, b steal.Backend, dst netip.AddrPort) string {
	t.Helper()
	app, err := b.DialApp(t.Context(), dst, netip.AddrPortFrom(dst.Addr(), Source.Port()))
	if err != nil {
		t.Fatal(err)
	}
	defer app.Conn.Close()
	return ReadName(t, app.Conn)
}
