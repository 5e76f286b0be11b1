//go:build e2e

package system

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"sync"
	"syscall"
	"testing"
	"time"

	"trivet/test/kit/dnstest"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// identityName has a TXT record that identifies the responding DNS server.
const identityName = "who.shop."

func zone(name string) dnstest.Zone {
	return dnstest.Zone{identityName: {"TXT " + name}}
}

// startAppDNS starts a DNS server on all addresses of the pod.
func startAppDNS(t *testing.T, c *harness.Cluster) {
	t.Helper()
	var conn net.PacketConn
	err := c.Pod.NS.Do(func() (err error) {
		conn, err = net.ListenPacket("udp", fmt.Sprintf(":%d", 53))
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	dnstest.Serve(t, conn, zone(harness.App))
}

// resolve looks up identityName with the default timeouts and retries of Go's
// resolver. Each query uses a new source port.
func resolve(ctx context.Context, c *harness.Cluster, v *harness.Downstream) (string, error) {
	r := net.Resolver{PreferGo: true, Dial: func(ctx context.Context, _, _ string) (net.Conn, error) { return c.DialUDP(ctx, v) }}
	txt, err := r.LookupTXT(ctx, identityName)
	if err != nil {
		return "", err
	}
	return fmt.Sprint(txt), nil
}

// wantDNSBackend checks that backend serves concurrent IPv4 and IPv6 queries.
func wantDNSBackend(t *testing.T, c *harness.Cluster, backend string) {
	t.Helper()
	var wg sync.WaitGroup
	for i := range 20 {
		wg.Go(func() {
			v := []*harness.Downstream{c.V4, c.V6}[i%2]
			if got, err := resolve(harness.Deadline(t, waitTimeout), c, v); err != nil || got != fmt.Sprint([]string{backend}) {
				t.Errorf("query %d = %s, %v; want %s", i, got, err, backend)
			}
		})
	}
	wg.Wait()
}

// awaitDNSBackend waits until backend serves a query.
func awaitDNSBackend(t *testing.T, c *harness.Cluster, backend string) {
	t.Helper()
	wait.For(t, waitTimeout, "names are resolved by "+backend, func() error {
		got, err := resolve(harness.Deadline(t, waitTimeout), c, c.V4)
		if err == nil && got != fmt.Sprint([]string{backend}) {
			err = fmt.Errorf("answered by %s", got)
		}
		return err
	})
}

// startActiveIntercept starts an intercept and waits for its "active" event.
func startActiveIntercept(t *testing.T, c *harness.Cluster, o harness.InterceptOptions) *harness.Intercept {
	t.Helper()
	i := c.StartIntercept(t, o)
	i.Await(t, waitTimeout, "active", 0)
	return i
}

// TestUDPIntercept sends DNS queries before, during and after an intercept of a UDP
// port, and checks that failures fall back to the application.
func TestUDPIntercept(t *testing.T) {
	harness.Require(t, harness.NGINX)
	c := harness.Start(t)
	startAppDNS(t, c)
	_, port, err := net.SplitHostPort(dnstest.Listen(t, zone(harness.Local)))
	if err != nil {
		t.Fatal(err)
	}
	var local int
	if _, err := fmt.Sscan(port, &local); err != nil {
		t.Fatal(err)
	}
	wantDNSBackend(t, c, harness.App)
	create := harness.InterceptOptions{Name: "names", LocalPort: local, Port: harness.UDPPortName}
	i := startActiveIntercept(t, c, create)
	wantDNSBackend(t, c, harness.Local)
	wantBackend(t, c, harness.App) // the TCP ports are not intercepted

	t.Run("traffic process hangs", func(t *testing.T) {
		pid := c.TrafficPID(t)
		if err := syscall.Kill(pid, syscall.SIGSTOP); err != nil {
			t.Fatal(err)
		}
		// Queries sent in the first half second wait for the next traffic process. Use
		// a short timeout so as not to miss the window in which the application
		// responds.
		stopped := time.Now()
		wait.For(t, waitTimeout, "the application serves a query", func() error {
			ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
			defer cancel()
			if got, err := resolve(ctx, c, c.V4); err != nil || got != fmt.Sprint([]string{harness.App}) {
				return fmt.Errorf("answered by %s, %w", got, err)
			}
			return nil
		})
		t.Logf("application responded after %s", time.Since(stopped).Round(time.Millisecond))
		awaitDNSBackend(t, c, harness.Local) // the supervisor restarts the process
	})
	t.Run("more flows than the tunnel limit", func(t *testing.T) {
		from := i.Mark()
		for range 20 {
			wantDNSBackend(t, c, harness.Local)
		}
		closed := i.Events("closed", from)
		for _, e := range closed {
			if e.Message != "" {
				t.Fatalf("closed flow reported as an error: %+v", e)
			}
		}
		if len(closed) < 256 {
			t.Errorf("%d of 400 flows closed, want at least 256", len(closed))
		}
	})
	t.Run("server killed", func(t *testing.T) {
		if err := c.Dev.Servers[0].Kill(); err != nil { // used by both client and node
			t.Fatal(err)
		}
		awaitDNSBackend(t, c, harness.Local)
		c.Restart(t, 0)
	})
	t.Run("client killed", func(t *testing.T) {
		if err := i.Kill(); err != nil {
			t.Fatal(err)
		}
		killed := time.Now()
		if got, err := resolve(harness.Deadline(t, waitTimeout), c, c.V4); err != nil || got != fmt.Sprint([]string{harness.App}) {
			t.Errorf("first query = %s, %v; want the application", got, err)
		}
		t.Logf("application responded after %s", time.Since(killed).Round(time.Millisecond))
	})
	t.Run("port given by number", func(t *testing.T) {
		create.Name, create.Port, create.Attach = "again", "53/UDP", 1
		create.Args = []string{"--force"}
		wait.For(t, waitTimeout, "the owner is marked away", func() error {
			if got := c.Intercepts(t, 0); len(got) != 1 || got[0].OwnerState != "AWAY" {
				return fmt.Errorf("intercepts: %+v", got)
			}
			return nil
		})
		i = startActiveIntercept(t, c, create)
		awaitDNSBackend(t, c, harness.Local)
		i.Interrupt(t)
		wantDNSBackend(t, c, harness.App)
	})
	c.WantSameState(t)
}

// TestLargeDatagrams intercepts UDP as an additional port and checks that datagrams
// of all sizes are echoed intact to the right sender.
func TestLargeDatagrams(t *testing.T) {
	harness.Require(t, harness.NGINX)
	c := harness.Start(t)
	echo, err := net.ListenPacket("udp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	// The default buffer holds three of the largest datagrams, and there are four senders.
	// Linux doubles the value, so the default net.core.rmem_max is enough.
	if err := echo.(*net.UDPConn).SetReadBuffer(1 << 20); err != nil {
		t.Fatal(err)
	}
	done, hold := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(done)
		b := make([]byte, 1<<16)
		for {
			n, from, err := echo.ReadFrom(b)
			if err != nil {
				return
			}
			if string(b[:n]) == heldRequest {
				<-hold
			}
			_, _ = echo.WriteTo(b[:n], from)
		}
	}()
	t.Cleanup(func() { echo.Close(); <-done })
	i := c.Intercept(t, harness.InterceptOptions{Name: "both", LocalPort: harness.StartLocal(t).Port, Args: []string{
		"--port", fmt.Sprintf("%d:%s/UDP", echo.LocalAddr().(*net.UDPAddr).Port, harness.UDPPortName),
	}})
	// Each port becomes active separately.
	wait.For(t, waitTimeout, "datagrams reach the local process", func() error {
		conn, err := c.DialUDP(t.Context(), c.V4)
		if err != nil {
			return err
		}
		defer conn.Close()
		return roundTrip(conn, []byte("x"))
	})
	var wg sync.WaitGroup
	for n, v := range []*harness.Downstream{c.V4, c.V6, c.V4, c.V6} {
		conn, err := c.DialUDP(harness.Deadline(t, waitTimeout), v)
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		wg.Go(func() {
			random := rand.NewChaCha8([32]byte{byte(n)})
			for _, size := range []int{1, 0, 1400, 9000, 65507, 65507, 12} {
				sent := make([]byte, size)
				_, _ = random.Read(sent)
				if err := roundTrip(conn, sent); err != nil {
					t.Errorf("sender %d, %d bytes: %v", n, size, err)
				}
			}
		})
	}
	wg.Wait()
	t.Run("one socket for two addresses", func(t *testing.T) { testTwoDestinations(t, c) })
	t.Run("path change", func(t *testing.T) {
		var once sync.Once
		release := func() { once.Do(func() { close(hold) }) }
		defer release()
		testUDPPathChange(t, c, i, release)
	})
}

// heldRequest is not echoed until the test releases it.
const heldRequest = "hold"

// testUDPPathChange checks that the reply to a datagram sent on the direct path
// arrives through a relay once that path is blocked.
func testUDPPathChange(t *testing.T, c *harness.Cluster, i *harness.Intercept, release func()) {
	c.AwaitDirect(t)
	mark := i.Mark()
	conn, err := c.DialUDP(harness.Deadline(t, waitTimeout), c.V4)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	errc := make(chan error, 1)
	go func() { errc <- roundTrip(conn, []byte(heldRequest)) }()
	wantRoute(t, i, mark, "direct")
	harness.BlockPort(t, c.DirectAddr)
	i.Await(t, waitTimeout, "resumed", mark)
	release()
	if err := <-errc; err != nil {
		t.Fatal(err)
	}
}

// testTwoDestinations sends to two pod addresses from one socket, as DNS forwarders
// do. The flows must stay separate although they have the same source and local
// target.
func testTwoDestinations(t *testing.T, c *harness.Cluster) {
	probe, err := c.DialUDP(t.Context(), c.V4)
	if err != nil {
		t.Fatal(err)
	}
	probe.Close()
	first := probe.RemoteAddr().(*net.UDPAddr).AddrPort()
	second := netip.AddrPortFrom(first.Addr().Next(), first.Port())
	c.Pod.AddAddress(t, "lo", netip.PrefixFrom(second.Addr(), 32))
	var conn net.PacketConn
	err = c.DownstreamNS.NS.Do(func() (err error) {
		conn, err = net.ListenPacket("udp4", ":0")
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	start := time.Now()
	missing := map[string]bool{first.String(): true, second.String(): true}
	for to := range missing {
		if _, err := conn.WriteTo([]byte(to), net.UDPAddrFromAddrPort(netip.MustParseAddrPort(to))); err != nil {
			t.Fatal(err)
		}
	}
	if err := conn.SetReadDeadline(start.Add(waitTimeout)); err != nil {
		t.Fatal(err)
	}
	for b := make([]byte, 100); len(missing) > 0; {
		n, from, err := conn.ReadFrom(b)
		if err != nil {
			t.Fatalf("no reply from %v: %v", missing, err)
		}
		if string(b[:n]) != from.String() {
			t.Errorf("%v replied to the datagram sent to %s", from, b[:n])
		}
		delete(missing, from.String())
	}
	t.Logf("both replied after %v", time.Since(start).Round(time.Millisecond))
}

// roundTrip sends one message and checks the echo. It does not retry: an idle path
// must not lose datagrams.
func roundTrip(conn net.Conn, sent []byte) error {
	if err := conn.SetDeadline(time.Now().Add(waitTimeout)); err != nil {
		return err
	}
	if _, err := conn.Write(sent); err != nil {
		return err
	}
	got := make([]byte, 1<<16)
	n, err := conn.Read(got)
	if err != nil {
		return err
	}
	if !bytes.Equal(got[:n], sent) {
		return fmt.Errorf("reply of %d bytes differs from the request", n)
	}
	return nil
}
