package stealtest

import (
	"context"
	"errors"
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
// server named "app".
func CheckFallback(t *testing.T, b steal.Backend, dst netip.AddrPort, dial func() net.Conn) {
	t.Helper()
	if err := b.Arm(steal.TCPKey(dst)); err != nil {
		t.Fatal(err)
	}
	if err := b.Beat(); err != nil {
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
	beat := func() {
		if err := errors.Join(a.Beat(), b.Beat()); err != nil {
			t.Fatal(err)
		}
	}
	responders := func() []string {
		beat()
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
