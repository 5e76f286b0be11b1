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

	"golang.org/x/net/dns/dnsmessage"

	"trivet/internal/dnstest"
	"trivet/test/harness"
	"trivet/test/wait"
)

// who is the name that each name server gives its own answer for.
const who = "who.shop."

func zone(name string) dnstest.Zone {
	return dnstest.Zone{who: {&dnsmessage.TXTResource{TXT: []string{name}}}}
}

// nameServer starts the app's name server, on all addresses of the pod.
func nameServer(t *testing.T, c *harness.Cluster) {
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

// resolve asks as a visitor's program does, with the resolver's own times and
// attempts. Each question leaves from a port of its own.
func resolve(ctx context.Context, c *harness.Cluster, v *harness.Downstream) (string, error) {
	r := net.Resolver{PreferGo: true, Dial: func(ctx context.Context, _, _ string) (net.Conn, error) { return c.DialUDP(ctx, v) }}
	txt, err := r.LookupTXT(ctx, who)
	if err != nil {
		return "", err
	}
	return fmt.Sprint(txt), nil
}

// resolved wants many questions at the same time, over both families, answered by
// one.
func resolved(t *testing.T, c *harness.Cluster, by string) {
	t.Helper()
	var wg sync.WaitGroup
	for i := range 20 {
		wg.Go(func() {
			v := []*harness.Downstream{c.V4, c.V6}[i%2]
			if got, err := resolve(harness.Deadline(t, waitTimeout), c, v); err != nil || got != fmt.Sprint([]string{by}) {
				t.Errorf("question %d was answered by %s, %v; want %s", i, got, err, by)
			}
		})
	}
	wg.Wait()
}

// becomes waits until questions are answered by one.
func becomes(t *testing.T, c *harness.Cluster, by string) {
	t.Helper()
	wait.For(t, waitTimeout, "names are resolved by "+by, func() error {
		got, err := resolve(harness.Deadline(t, waitTimeout), c, c.V4)
		if err == nil && got != fmt.Sprint([]string{by}) {
			err = fmt.Errorf("answered by %s", got)
		}
		return err
	})
}

// launch makes an intercept and waits until the node serves it.
func startActiveIntercept(t *testing.T, c *harness.Cluster, o harness.InterceptOptions) *harness.Intercept {
	t.Helper()
	i := c.StartIntercept(t, o)
	i.Await(t, waitTimeout, "active", 0)
	return i
}

// TestNamesAreResolvedByTheLaptop is an intercept of a UDP port with real
// questions: what visitors get before, during and after it, and in the troubles in
// which the app has to answer.
func TestNamesAreResolvedByTheLaptop(t *testing.T) {
	harness.Require(t, harness.NGINX)
	c := harness.Start(t)
	nameServer(t, c)
	_, port, err := net.SplitHostPort(dnstest.Listen(t, zone(harness.Local)))
	if err != nil {
		t.Fatal(err)
	}
	var local int
	if _, err := fmt.Sscan(port, &local); err != nil {
		t.Fatal(err)
	}
	resolved(t, c, harness.App)
	create := harness.InterceptOptions{Name: "names", LocalPort: local, Port: harness.UDPPortName}
	i := startActiveIntercept(t, c, create)
	resolved(t, c, harness.Local)
	wantBackend(t, c, harness.App) // the TCP ports are the app's

	t.Run("a traffic process that hangs", func(t *testing.T) {
		pid := c.TrafficPID(t)
		if err := syscall.Kill(pid, syscall.SIGSTOP); err != nil {
			t.Fatal(err)
		}
		// Whoever asks in the first half second waits for the next process. The
		// others reach the app; they must not be waiting when that is over.
		stopped := time.Now()
		wait.For(t, waitTimeout, "names are resolved by the app", func() error {
			ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
			defer cancel()
			if got, err := resolve(ctx, c, c.V4); err != nil || got != fmt.Sprint([]string{harness.App}) {
				return fmt.Errorf("answered by %s, %w", got, err)
			}
			return nil
		})
		t.Logf("the app answered after %s", time.Since(stopped).Round(time.Millisecond))
		becomes(t, c, harness.Local) // the holder starts another one
	})
	t.Run("more questions than a user may have tunnels", func(t *testing.T) {
		from := i.Mark()
		for range 20 {
			resolved(t, c, harness.Local)
		}
		closed := i.Events("closed", from)
		for _, e := range closed {
			if e.Message != "" {
				t.Fatalf("the end of a flow is reported as an error: %+v", e)
			}
		}
		if len(closed) < 256 {
			t.Errorf("%d of 400 flows have ended, want more than there may be at a time", len(closed))
		}
	})
	t.Run("a server that dies", func(t *testing.T) {
		if err := c.Dev.Servers[0].Kill(); err != nil { // the one of both ends
			t.Fatal(err)
		}
		becomes(t, c, harness.Local)
		c.Restart(t, 0)
	})
	t.Run("an owner that vanishes", func(t *testing.T) {
		if err := i.Kill(); err != nil {
			t.Fatal(err)
		}
		killed := time.Now()
		if got, err := resolve(harness.Deadline(t, waitTimeout), c, c.V4); err != nil || got != fmt.Sprint([]string{harness.App}) {
			t.Errorf("the first question was answered by %s, %v", got, err)
		}
		t.Logf("the app answered after %s", time.Since(killed).Round(time.Millisecond))
	})
	t.Run("another spelling", func(t *testing.T) {
		create.Name, create.Port, create.Attach = "again", "53/UDP", 1
		create.Args = []string{"--force"}
		wait.For(t, waitTimeout, "the owner is shown as away", func() error {
			if got := c.Intercepts(t, 0); len(got) != 1 || got[0].OwnerState != "AWAY" {
				return fmt.Errorf("intercepts: %+v", got)
			}
			return nil
		})
		i = startActiveIntercept(t, c, create)
		becomes(t, c, harness.Local)
		i.Interrupt(t)
		resolved(t, c, harness.App)
	})
	c.WantSameState(t)
}

// TestLargeDatagramsReachTheLaptop, by a further port of an intercept: what is sent comes back, whole and in datagrams
// of the same size, to each visitor its own.
func TestLargeDatagramsReachTheLaptop(t *testing.T) {
	harness.Require(t, harness.NGINX)
	c := harness.Start(t)
	echo, err := net.ListenPacket("udp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	done, slowly := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(done)
		b := make([]byte, 1<<16)
		for {
			n, from, err := echo.ReadFrom(b)
			if err != nil {
				return
			}
			if string(b[:n]) == slowQuestion {
				<-slowly
			}
			_, _ = echo.WriteTo(b[:n], from)
		}
	}()
	t.Cleanup(func() { echo.Close(); <-done })
	c.Intercept(t, harness.InterceptOptions{Name: "both", LocalPort: harness.StartLocal(t).Port, Args: []string{
		"--port", fmt.Sprintf("%d:%s/UDP", echo.LocalAddr().(*net.UDPAddr).Port, harness.UDPPortName),
	}})
	// Each port is approved by itself.
	wait.For(t, waitTimeout, "datagrams reach the local process", func() error {
		conn, err := c.DialUDP(t.Context(), c.V4)
		if err != nil {
			return err
		}
		defer conn.Close()
		return exchange(conn, []byte("x"))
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
				if err := exchange(conn, sent); err != nil {
					t.Errorf("visitor %d, %d bytes: %v", n, size, err)
				}
			}
		})
	}
	wg.Wait()
	t.Run("one socket for two addresses", func(t *testing.T) { twoAddresses(t, c) })
	t.Run("another way", func(t *testing.T) {
		var once sync.Once
		answer := func() { once.Do(func() { close(slowly) }) }
		defer answer()
		anotherWay(t, c, answer)
	})
}

// slowQuestion is answered when the test says so.
const slowQuestion = "how long is a piece of string?"

// anotherWay: the answer to what a visitor has asked directly comes through a server
// when the direct way to the laptop is lost.
func anotherWay(t *testing.T, c *harness.Cluster, answer func()) {
	c.AwaitDirect(t)
	conn, err := c.DialUDP(harness.Deadline(t, waitTimeout), c.V4)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	asked := make(chan error, 1)
	go func() { asked <- exchange(conn, []byte(slowQuestion)) }()
	for _, way := range []string{"direct", "relay"} {
		wait.For(t, waitTimeout, "the question is "+way, func() error {
			if got := paths(t, c); got[way] != 1 {
				return fmt.Errorf("paths: %v", got)
			}
			return nil
		})
		if way == "direct" {
			harness.BlockPort(t, c.DirectAddr)
		}
	}
	answer()
	if err := <-asked; err != nil {
		t.Fatal(err)
	}
}

// twoAddresses has a visitor send to two addresses of the pod from one socket, as
// forwarders of questions do: tunnels are named by the visitor's address and the
// laptop's, which are the same for both.
func twoAddresses(t *testing.T, c *harness.Cluster) {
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
	began := time.Now()
	missing := map[string]bool{first.String(): true, second.String(): true}
	for to := range missing {
		if _, err := conn.WriteTo([]byte(to), net.UDPAddrFromAddrPort(netip.MustParseAddrPort(to))); err != nil {
			t.Fatal(err)
		}
	}
	if err := conn.SetReadDeadline(began.Add(waitTimeout)); err != nil {
		t.Fatal(err)
	}
	for b := make([]byte, 100); len(missing) > 0; {
		n, from, err := conn.ReadFrom(b)
		if err != nil {
			t.Fatalf("no answer from %v: %v", missing, err)
		}
		if string(b[:n]) != from.String() {
			t.Errorf("%v answers what was sent to %s", from, b[:n])
		}
		delete(missing, from.String())
	}
	t.Logf("both had answered after %v", time.Since(began).Round(time.Millisecond))
}

// exchange sends a datagram and wants it back. Nothing else is under way, so that
// nothing has a reason to be lost.
func exchange(conn net.Conn, sent []byte) error {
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
		return fmt.Errorf("%d bytes came back, not the same", n)
	}
	return nil
}
