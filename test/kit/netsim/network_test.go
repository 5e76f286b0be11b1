//go:build e2e

package netsim_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"go.uber.org/goleak"

	"trivet/internal/sys/netns"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/netsim"
	"trivet/test/kit/wait"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const timeout = 10 * time.Second

// newNetwork returns a network with the named hosts.
func newNetwork(t *testing.T, o netsim.Options, names ...string) (*netsim.Network, []*netsim.Host) {
	t.Helper()
	netnstest.Require(t)
	if _, err := os.Stat("/dev/net/tun"); err != nil {
		t.Skipf("SKIP reason: no TUN devices here: %v", err)
	}
	n := netsim.New(o)
	t.Cleanup(func() {
		if err := n.Close(); err != nil {
			t.Error(err)
		}
	})
	var out []*netsim.Host
	for _, name := range names {
		h, err := n.Add(name)
		if err != nil {
			t.Fatal(err)
		}
		out = append(out, h)
	}
	return n, out
}

// listenUDP opens a UDP socket on port 9 of h.
func listenUDP(t *testing.T, h *netsim.Host) *net.UDPConn {
	t.Helper()
	var c *net.UDPConn
	err := h.NS.Do(func() (err error) {
		c, err = net.ListenUDP("udp4", &net.UDPAddr{IP: h.Addr.AsSlice(), Port: 9})
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	return c
}

func send(t *testing.T, from *net.UDPConn, to *netsim.Host, payload string) {
	t.Helper()
	if _, err := from.WriteToUDP([]byte(payload), &net.UDPAddr{IP: to.Addr.AsSlice(), Port: 9}); err != nil {
		t.Fatal(err)
	}
}

func receive(t *testing.T, c *net.UDPConn) string {
	t.Helper()
	buf := make([]byte, 2000)
	if err := c.SetReadDeadline(time.Now().Add(timeout)); err != nil {
		t.Fatal(err)
	}
	n, err := c.Read(buf)
	if err != nil {
		t.Fatal(err)
	}
	return string(buf[:n])
}

// flush waits until the network has read every packet sent on from. A host's
// packets are read in order, so it sends one more to marker and waits for that.
func flush(t *testing.T, from *net.UDPConn, marker *netsim.Host) {
	t.Helper()
	to := listenUDP(t, marker)
	send(t, from, marker, "marker")
	if got := receive(t, to); got != "marker" {
		t.Fatalf("received %q, want marker", got)
	}
}

// waitCounters waits until the counters of a pair satisfy ok and returns them.
func waitCounters(t *testing.T, n *netsim.Network, from, to string, ok func(netsim.Counters) bool) netsim.Counters {
	t.Helper()
	var c netsim.Counters
	pair := netsim.Pair{From: from, To: to}
	wait.For(t, timeout, "counters of "+pair.String(), func() error {
		if c = n.Counters()[pair]; !ok(c) {
			return fmt.Errorf("got %+v", c)
		}
		return nil
	})
	return c
}

func TestCutPort(t *testing.T) {
	n, h := newNetwork(t, netsim.Options{}, "a", "b")
	if err := n.Set("a", "b", netsim.Rule{CutPort: 80}); err != nil {
		t.Fatal(err)
	}
	connect := func(ctx context.Context, from, to *netsim.Host, port string) error {
		ln, err := netns.Listen(ctx, to.NS, "tcp4", ":"+port)
		if err != nil {
			return err
		}
		defer ln.Close()
		c, err := netns.Dial(ctx, from.NS, "tcp", to.Addr.String()+":"+port, nil)
		if err != nil {
			return err
		}
		return c.Close()
	}
	if err := errors.Join(connect(t.Context(), h[0], h[1], "81"), connect(t.Context(), h[1], h[0], "80")); err != nil {
		t.Errorf("another port or direction: %v", err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	result := make(chan error, 1)
	go func() { result <- connect(ctx, h[0], h[1], "80") }()
	waitCounters(t, n, "a", "b", func(c netsim.Counters) bool { return c.Cut > 0 })
	cancel()
	if <-result == nil {
		t.Error("a connection to the cut port succeeded")
	}
}

func TestTCPBetweenHosts(t *testing.T) {
	n, h := newNetwork(t, netsim.Options{}, "a", "b")
	ln, err := netns.Listen(t.Context(), h[1].NS, "tcp4", ":80")
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()
	const size = 4 << 20
	got := make(chan int64, 1)
	go func() {
		c, err := ln.Accept()
		if err != nil {
			got <- -1
			return
		}
		defer c.Close()
		n, _ := io.Copy(io.Discard, c)
		got <- n
	}()
	c, err := netns.Dial(t.Context(), h[0].NS, "tcp", h[1].Addr.String()+":80", nil)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := c.Write(make([]byte, size)); err != nil {
		t.Fatal(err)
	}
	c.Close()
	if g := <-got; g != size {
		t.Errorf("%d bytes arrived, want %d", g, size)
	}
	waitCounters(t, n, "a", "b", func(c netsim.Counters) bool { return c.Bytes >= size })
}

func TestCutIsDirectional(t *testing.T) {
	n, h := newNetwork(t, netsim.Options{}, "a", "b", "c")
	a, b, c := listenUDP(t, h[0]), listenUDP(t, h[1]), listenUDP(t, h[2])
	if err := n.Set("a", "b", netsim.Rule{Cut: true}); err != nil {
		t.Fatal(err)
	}
	send(t, a, h[1], "lost")
	waitCounters(t, n, "a", "b", func(c netsim.Counters) bool { return c.Cut == 1 })
	send(t, b, h[0], "back")
	send(t, a, h[2], "aside")
	if got := receive(t, a); got != "back" {
		t.Errorf("a received %q, want back", got)
	}
	if got := receive(t, c); got != "aside" {
		t.Errorf("c received %q, want aside", got)
	}
	n.Heal()
	send(t, a, h[1], "healed")
	if got := receive(t, b); got != "healed" {
		t.Errorf("b received %q, want healed", got)
	}
	want := netsim.Counters{Packets: 1, Bytes: 20 + 8 + 6, Cut: 1}
	got := waitCounters(t, n, "a", "b", func(c netsim.Counters) bool { return c.Bytes > 0 }) // counted after the delivery
	if d := cmp.Diff(want, got); d != "" {
		t.Errorf("counters (-want +got):\n%s", d)
	}
}

func TestLossIsReproducible(t *testing.T) {
	const packets = 1000
	run := func() netsim.Counters {
		n, h := newNetwork(t, netsim.Options{Seed: 7}, "a", "b")
		a := listenUDP(t, h[0])
		listenUDP(t, h[1])
		if err := n.Set("a", "b", netsim.Rule{Loss: 0.3}); err != nil {
			t.Fatal(err)
		}
		for range packets {
			send(t, a, h[1], "x")
		}
		return waitCounters(t, n, "a", "b", func(c netsim.Counters) bool { return c.Packets+c.Dropped() == packets })
	}
	first, second := run(), run()
	if first.Lost < 200 || first.Lost > 400 {
		t.Errorf("%d of %d were lost, want about 300", first.Lost, packets)
	}
	if first != second {
		t.Errorf("the same seed gave %+v and %+v", first, second)
	}
}

func TestDelayKeepsOrderDespiteJitter(t *testing.T) {
	n, h := newNetwork(t, netsim.Options{}, "a", "b", "c")
	a, b := listenUDP(t, h[0]), listenUDP(t, h[1])
	const delay = 50 * time.Millisecond
	if err := n.Set("a", "b", netsim.Rule{Delay: delay, Jitter: 20 * time.Millisecond}); err != nil {
		t.Fatal(err)
	}
	start := time.Now()
	for i := range 50 {
		send(t, a, h[1], string(rune('A'+i)))
	}
	flush(t, a, h[2])
	// A packet sent after the rule is removed must not overtake queued packets.
	n.Heal()
	send(t, a, h[1], "last")
	for i := range 50 {
		got := receive(t, b)
		if i == 0 && time.Since(start) < delay {
			t.Errorf("first packet arrived after %s, before the delay elapsed", time.Since(start))
		}
		if got != string(rune('A'+i)) {
			t.Fatalf("packet %d = %q, out of order", i, got)
		}
	}
	if got := receive(t, b); got != "last" {
		t.Errorf("final packet = %q, want last", got)
	}
	if c := n.Counters()[netsim.Pair{From: "a", To: "b"}]; c.Waited < 50 {
		t.Errorf("Waited = %d, want at least 50", c.Waited)
	}
}

func TestCutDropsQueuedPackets(t *testing.T) {
	n, h := newNetwork(t, netsim.Options{}, "a", "b", "c")
	a := listenUDP(t, h[0])
	if err := n.Set("a", "b", netsim.Rule{Delay: 200 * time.Millisecond}); err != nil {
		t.Fatal(err)
	}
	send(t, a, h[1], "late")
	flush(t, a, h[2])
	if err := n.Set("a", "b", netsim.Rule{Cut: true}); err != nil {
		t.Fatal(err)
	}
	got := waitCounters(t, n, "a", "b", func(c netsim.Counters) bool { return c.Cut == 1 })
	if got.Packets != 0 {
		t.Errorf("counters = %+v, want no delivered packets", got)
	}
}

func TestRateLimitAndQueueOverflow(t *testing.T) {
	const queue, size = 10_000, 972
	n, h := newNetwork(t, netsim.Options{Queue: queue}, "a", "b")
	a, b := listenUDP(t, h[0]), listenUDP(t, h[1])
	if err := n.Set("a", "b", netsim.Rule{Rate: 100_000}); err != nil {
		t.Fatal(err)
	}
	start := time.Now()
	const packets = 30 // 1000 bytes each, including headers
	for range packets {
		send(t, a, h[1], string(make([]byte, size)))
	}
	c := waitCounters(t, n, "a", "b", func(c netsim.Counters) bool { return c.Packets+c.Dropped() == packets })
	if c.Overflow < 10 || c.Packets < 10 {
		t.Errorf("%+v: want about 10 queued and 20 dropped", c)
	}
	for range c.Packets {
		receive(t, b)
	}
	if want := time.Duration(c.Packets) * 10 * time.Millisecond; time.Since(start) < want {
		t.Errorf("%d packets took %s, want at least %s", c.Packets, time.Since(start), want)
	}
}

func TestMisuse(t *testing.T) {
	n, _ := newNetwork(t, netsim.Options{}, "a", "b")
	if _, err := n.Add("a"); err == nil {
		t.Error("Add() accepted a duplicate name")
	}
	if err := n.Set("a", "nobody", netsim.Rule{}); err == nil {
		t.Error("Set() accepted an unknown host")
	}
	for _, r := range []netsim.Rule{{Loss: 1.1}, {Loss: -1}, {Delay: -1}, {Jitter: -1}, {Rate: -1}} {
		if err := n.SetBoth("a", "b", r); err == nil {
			t.Errorf("SetBoth() accepted invalid rule %+v", r)
		}
	}
	if len(n.Rules()) != 0 {
		t.Errorf("Rules() = %v, want none", n.Rules())
	}
	if err := n.Close(); err != nil {
		t.Fatal(err)
	}
	if _, err := n.Add("late"); !errors.Is(err, os.ErrClosed) {
		t.Errorf("Add() after Close = %v, want os.ErrClosed", err)
	}
}
