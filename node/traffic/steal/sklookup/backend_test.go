//go:build e2e

package sklookup

import (
	"errors"
	"net"
	"net/netip"
	"os"
	"sync"
	"syscall"
	"testing"
	"time"

	"trivet/internal/sys/netns"
	"trivet/node/traffic/steal"
	"trivet/test/kit/stealtest"
)

func TestStolenConnectionShowsBothAddresses(t *testing.T) {
	r := newFixture(t)
	r.StartApp(t, "tcp", ":8080", "app")
	r.arm(t, 8080)
	for _, dst := range []netip.AddrPort{r.V4(8080), r.V6(8080)} {
		conn := r.Dial(t, dst)
		got, err := r.backend.Listener().Accept()
		if err != nil {
			t.Fatal(err)
		}
		defer got.Close()
		if steal.OriginalDst(got) != dst {
			t.Errorf("OriginalDst() = %v, want %v", steal.OriginalDst(got), dst)
		}
		if got.RemoteAddr().String() != conn.LocalAddr().String() {
			t.Errorf("RemoteAddr() = %v, want %v", got.RemoteAddr(), conn.LocalAddr())
		}
	}
	if n := stealtest.ReadStats(t, r.att).Stolen; n < 2 {
		t.Errorf("%d stolen, want 2", n)
	}
}

func TestOnlyArmedPortsAreStolen(t *testing.T) {
	r := newFixture(t)
	r.StartApp(t, "tcp", ":8080", "app")
	r.StartApp(t, "tcp", ":9090", "other")
	stealtest.Serve(t, r.backend.Listener(), "steal")
	both := func(port uint16, want string) {
		t.Helper()
		for _, dst := range []netip.AddrPort{r.V4(port), r.V6(port)} {
			if got := r.Responder(t, dst); got != want {
				t.Errorf("%v: responder = %s, want %s", dst, got, want)
			}
		}
	}
	both(8080, "app")
	r.arm(t, 8080)
	both(8080, "steal")
	both(9090, "other")
	for _, k := range steal.AnyAddress(8080) {
		if err := r.backend.Disarm(k); err != nil {
			t.Fatal(err)
		}
	}
	both(8080, "app")
	if n := stealtest.ReadStats(t, r.att).NotArmed; n < 6 {
		t.Errorf("%d not armed, want 6", n)
	}
}

func TestFamiliesAreArmedSeparately(t *testing.T) {
	r := newFixture(t)
	r.StartApp(t, "tcp", ":8080", "app")
	stealtest.Serve(t, r.backend.Listener(), "steal")
	if err := r.backend.Arm(steal.AnyAddress(8080)[1]); err != nil {
		t.Fatal(err)
	}
	if got := r.Responder(t, r.V6(8080)); got != "steal" {
		t.Errorf("IPv6: unexpected responder %s", got)
	}
	if got := r.Responder(t, r.V4(8080)); got != "app" {
		t.Errorf("IPv4: unexpected responder %s", got)
	}
}

// This is the case of several pods in one namespace.
func TestExactKeysMatchOneAddress(t *testing.T) {
	r := newFixture(t)
	second := netip.AddrPortFrom(r.End.V4.Next(), 8080)
	r.Pod.AddAddress(t, r.End.Iface, netip.PrefixFrom(second.Addr(), 24))
	second6 := netip.AddrPortFrom(r.End.V6.Next(), 8080)
	r.Pod.AddAddress(t, r.End.Iface, netip.PrefixFrom(second6.Addr(), 64))
	r.StartApp(t, "tcp", ":8080", "app")
	stealtest.Serve(t, r.backend.Listener(), "steal")
	for _, dst := range []netip.AddrPort{r.V4(8080), r.V6(8080)} {
		if err := r.backend.Arm(steal.TCPKey(dst)); err != nil {
			t.Fatal(err)
		}
		if got := r.Responder(t, dst); got != "steal" {
			t.Errorf("%v: unexpected responder %s", dst, got)
		}
	}
	for _, dst := range []netip.AddrPort{second, second6} {
		if got := r.Responder(t, dst); got != "app" {
			t.Errorf("%v: unexpected responder %s", dst, got)
		}
		if err := r.backend.Arm(steal.TCPKey(dst)); err != nil {
			t.Fatal(err)
		}
		if got := r.Responder(t, dst); got != "steal" {
			t.Errorf("%v armed: responder = %s, want steal", dst, got)
		}
	}
}

func TestTwoPortsShareTheListener(t *testing.T) {
	r := newFixture(t)
	r.StartApp(t, "tcp", ":8080", "app")
	r.arm(t, 8080)
	r.arm(t, 9090) // no application listens on this port
	for _, port := range []uint16{8080, 9090} {
		r.Dial(t, r.V4(port))
		got, err := r.backend.Listener().Accept()
		if err != nil {
			t.Fatal(err)
		}
		got.Close()
		if steal.OriginalDst(got) != r.V4(port) {
			t.Errorf("OriginalDst() = %v, want %v", steal.OriginalDst(got), r.V4(port))
		}
	}
	keys, err := r.backend.ArmedKeys()
	if err != nil {
		t.Fatal(err)
	}
	if len(keys) != 4 {
		t.Errorf("armed %v, want 4 keys", keys)
	}
}

func TestEstablishedConnectionsAreNotTouched(t *testing.T) {
	r := newFixture(t)
	r.StartApp(t, "tcp", ":8080", "app")
	stealtest.Serve(t, r.backend.Listener(), "steal")
	for _, dst := range []netip.AddrPort{r.V4(8080), r.V6(8080)} {
		before := r.Dial(t, dst)
		if got := stealtest.ReadName(t, before); got != "app" {
			t.Fatalf("unarmed: responder = %s, want app", got)
		}
		r.arm(t, 8080)
		stolen := r.Dial(t, dst)
		for range 3 {
			if got := stealtest.ReadName(t, before); got != "app" {
				t.Errorf("%v: established connection moved to %s", dst, got)
			}
			if got := stealtest.ReadName(t, stolen); got != "steal" {
				t.Errorf("%v: new connection: responder = %s, want steal", dst, got)
			}
		}
		for _, k := range steal.AnyAddress(8080) {
			if err := r.backend.Disarm(k); err != nil {
				t.Fatal(err)
			}
		}
		if got := stealtest.ReadName(t, stolen); got != "steal" {
			t.Errorf("%v: stolen connection was moved to %s", dst, got)
		}
	}
}

func TestConnectionsToTheListenerItselfAreReset(t *testing.T) {
	r := newFixture(t)
	r.StartApp(t, "tcp", ":8080", "app")
	stealtest.Serve(t, r.backend.Listener(), "steal")
	r.arm(t, 8080)
	// After a FIN, the kernel could keep the peer's data for minutes.
	conn, err := netns.Dial(t.Context(), r.Downstream.NS, "tcp", r.V4(r.backend.listener.ownPort).String(), nil)
	if err == nil {
		defer conn.Close()
		_ = conn.SetReadDeadline(time.Now().Add(stealtest.Timeout))
		_, err = conn.Read(make([]byte, 1))
	}
	if !errors.Is(err, syscall.ECONNRESET) {
		t.Errorf("the connection ended with %v, want a reset", err)
	}
	if got := r.Responder(t, r.V4(8080)); got != "steal" {
		t.Errorf("next connection: responder = %s, want steal", got)
	}
}

func TestNamespaceWithoutIPv6(t *testing.T) {
	requireSkLookup(t)
	r := newBareFixture(t, steal.Options{StaleAfter: time.Hour})
	r.Pod.Sysctl(t, "ipv6/conf/all/disable_ipv6", "1")
	att, err := Attach(r.Pod.NS, r.beat, steal.Options{StaleAfter: time.Hour})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { att.Close() })
	r.att = att
	r.backend = r.adopt(t)
	if err := r.beat.Write(); err != nil {
		t.Fatal(err)
	}
	r.StartApp(t, "tcp4", ":8080", "app")
	stealtest.Serve(t, r.backend.Listener(), "steal")
	r.arm(t, 8080)
	if got := r.Responder(t, r.V4(8080)); got != "steal" {
		t.Errorf("unexpected responder %s", got)
	}
}

// Simulates the listener that Attach creates on a kernel without IPv6.
func TestIPv4OnlyListener(t *testing.T) {
	r := newFixture(t)
	ln, err := netns.Listen(t.Context(), r.Pod.NS, "tcp4", ":0")
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()
	files, err := r.att.Files()
	if err != nil {
		t.Fatal(err)
	}
	files.Listener.Close()
	files.Listener, err = dupListener(ln)
	if err != nil {
		t.Fatal(err)
	}
	w, err := Adopt(files)
	if err != nil {
		t.Fatal(err)
	}
	defer w.Close()
	keys := steal.AnyAddress(8080)
	if err := w.Arm(keys[0]); err != nil {
		t.Error(err)
	}
	if err := w.Arm(keys[1]); !errors.Is(err, steal.ErrNoIPv6) {
		t.Errorf("IPv6 key: %v, want ErrNoIPv6", err)
	}
}

func TestKeysAreBounded(t *testing.T) {
	r := newFixture(t)
	for i := range steal.MaxKeys {
		if err := r.backend.Arm(steal.AnyAddress(uint16(i + 1))[0]); err != nil {
			t.Fatal(err)
		}
	}
	if err := r.backend.Arm(steal.AnyAddress(1)[0]); err != nil {
		t.Errorf("arm an armed key again: %v", err)
	}
	if err := r.backend.Arm(steal.AnyAddress(1000)[0]); !errors.Is(err, steal.ErrTooManyKeys) {
		t.Errorf("got %v, want ErrTooManyKeys", err)
	}
	keys, err := r.backend.ArmedKeys()
	if err != nil || len(keys) != steal.MaxKeys {
		t.Errorf("%d keys armed (%v), want %d", len(keys), err, steal.MaxKeys)
	}
	if err := r.att.DisarmAll(); err != nil {
		t.Fatal(err)
	}
	if keys, err := r.backend.ArmedKeys(); err != nil || len(keys) != 0 {
		t.Errorf("%v armed (%v), want none", keys, err)
	}
}

func TestBadKeysAreRefused(t *testing.T) {
	r := newFixture(t)
	for _, k := range []steal.Key{{}, {Addr: r.End.V4}, {Port: 80}, {Addr: r.End.V4, Port: 80, Protocol: 132}} {
		if err := r.backend.Arm(k); err == nil {
			t.Errorf("Arm(%v) succeeded, want an error", k)
		}
	}
	if err := r.backend.Disarm(steal.AnyAddress(80)[0]); err != nil {
		t.Errorf("Disarm() of unarmed key = %v, want nil", err)
	}
}

// TestCloseWhileInUse is for the race detector: descriptors must not be used
// once another goroutine closed them.
func TestCloseWhileInUse(t *testing.T) {
	r := newFixture(t)
	var wg sync.WaitGroup
	for range 4 {
		wg.Go(func() {
			for {
				err := errors.Join(r.backend.Arm(steal.AnyAddress(80)[0]), r.backend.Disarm(steal.AnyAddress(80)[0]), r.beat.Write())
				if err == nil {
					err = r.att.DisarmAll()
				}
				if err != nil {
					if !errors.Is(err, os.ErrClosed) {
						t.Error(err)
					}
					return
				}
			}
		})
	}
	accepted := make(chan error)
	go func() {
		_, err := r.backend.Listener().Accept()
		accepted <- err
	}()
	if err := r.backend.Close(); err != nil {
		t.Error(err)
	}
	if err := <-accepted; !errors.Is(err, net.ErrClosed) {
		t.Errorf("Accept: %v, want ErrClosed", err)
	}
	wg.Wait()
	if err := r.backend.Close(); err != nil {
		t.Errorf("close again: %v", err)
	}
}

func TestFallback(t *testing.T) {
	r := newFixture(t)
	r.StartApp(t, "tcp", ":8080", "app")
	stealtest.CheckFallback(t, r.backend, r.V4(8080), func() net.Conn { return r.Dial(t, r.V4(8080)) })
}

func TestSharedNamespace(t *testing.T) {
	r := newFixture(t)
	second, err := Attach(r.Pod.NS, r.beat, steal.Options{StaleAfter: time.Hour})
	if err != nil {
		t.Fatal(err)
	}
	defer second.Close()
	other := &fixture{att: second}
	stealtest.CheckSharedNamespace(t, r.Network, r.backend, other.adopt(t), r.att.Close)
}
