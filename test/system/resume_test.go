//go:build e2e

package system

import (
	"errors"
	"io"
	"net"
	"strings"
	"syscall"
	"testing"
	"time"

	"trivet/test/kit/harness"
)

// wantRoute checks the route of the first connection at or after the event index from.
func wantRoute(t *testing.T, i *harness.Intercept, from int, want string) {
	t.Helper()
	if e := i.Await(t, waitTimeout, "connection", from); !strings.HasPrefix(e.Route, want) {
		t.Errorf("route = %q, want %s", e.Route, want)
	}
}

// TestConnectionsSurviveDirectPathLoss checks that open connections move to a
// relay and back.
func TestConnectionsSurviveDirectPathLoss(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	const streams = 8
	i := c.StartIntercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartEcho(t)})
	i.Await(t, waitTimeout, "active", 0)
	c.AwaitDirect(t)
	var conns []net.Conn
	echoOnAll := func(desc string) {
		t.Helper()
		for _, conn := range conns {
			if _, err := conn.Write([]byte(desc)); err != nil {
				t.Fatal(err)
			}
		}
		for _, conn := range conns {
			got := make([]byte, len(desc))
			if _, err := io.ReadFull(conn, got); err != nil || string(got) != desc {
				t.Fatalf("read %q, %v; want %q", got, err, desc)
			}
		}
	}
	for range streams {
		conns = append(conns, openConn(t, c.V4))
	}
	echoOnAll("directly")
	wantRoute(t, i, 0, "direct")
	harness.BlockPort(t, c.DirectAddr)
	echoOnAll("relayed")
	mark := i.Mark()
	// New connections must not wait for the blocked path.
	conns = append(conns, openConn(t, c.V6))
	echoOnAll("once more")
	wantRoute(t, i, mark, "relay")

	harness.UnblockPort(t, c.DirectAddr)
	c.AwaitDirect(t)
	echoOnAll("directly again")

	// The last server has no quorum, but it can still relay.
	if err := errors.Join(c.Dev.Servers[0].Kill(), c.Dev.Servers[1].Kill()); err != nil {
		t.Fatal(err)
	}
	harness.BlockPort(t, c.DirectAddr)
	echoOnAll("without a leader")
}

// TestConnectionsSurviveClientSuspend pauses the client until the node drops its
// carriers, as when a laptop sleeps.
func TestConnectionsSurviveClientSuspend(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	i := c.StartIntercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartEcho(t)})
	i.Await(t, waitTimeout, "active", 0)
	c.AwaitDirect(t)
	conn := openConn(t, c.V4)
	for n := range 2 {
		if _, err := conn.Write([]byte("a")); err != nil {
			t.Fatal(err)
		}
		if _, err := io.ReadFull(conn, make([]byte, 1)); err != nil {
			t.Fatalf("byte %d: %v", n+1, err)
		}
		if n > 0 {
			break
		}
		if err := i.Signal(syscall.SIGSTOP); err != nil {
			t.Fatal(err)
		}
		if _, err := conn.Write([]byte("b")); err != nil { // makes the node notice
			t.Fatal(err)
		}
		c.AwaitNodeCarriers(t, 0)
		if err := i.Signal(syscall.SIGCONT); err != nil {
			t.Fatal(err)
		}
		if _, err := io.ReadFull(conn, make([]byte, 1)); err != nil {
			t.Fatalf("read the byte sent during the pause: %v", err)
		}
	}
	if e := i.Await(t, waitTimeout, "resumed", 0); e.Message == "" {
		t.Error("resumed event has no message")
	}
}

// TestConnectionsSurviveRelayLoss checks that transfers continue when their relay
// is killed.
func TestConnectionsSurviveRelayLoss(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	const streams, size = 16, 4 << 20
	echo := harness.StartEcho(t)
	i := c.StartIntercept(t, harness.InterceptOptions{Name: "main", LocalPort: echo, Attach: 1, Args: []string{"--via", "relay"}})
	i.Await(t, waitTimeout, "active", 0)
	c.AwaitCarriers(t, 1)
	ctx := harness.Deadline(t, 2*waitTimeout)
	x := harness.StartTransfers(ctx, streams, size, c.V4, c.V6)
	if err := x.AwaitBytes(ctx, streams*size/4); err != nil {
		t.Fatal(err)
	}
	if err := c.Dev.Servers[1].Kill(); err != nil {
		t.Fatal(err)
	}
	stalls, err := x.Wait()
	if err != nil {
		t.Fatal(err)
	}
	longest := time.Duration(0)
	for _, s := range stalls {
		longest = max(longest, s)
	}
	t.Logf("longest stall: %s", longest.Round(time.Millisecond))
	if e := i.Await(t, waitTimeout, "resumed", 0); e.Message == "" {
		t.Error("resumed event has no message")
	}
	c.Restart(t, 1)

	// Deleting the intercept resets idle connections that are not HTTP.
	conn := openConn(t, c.V4)
	if _, err := conn.Write([]byte("a")); err != nil {
		t.Fatal(err)
	}
	if _, err := conn.Read(make([]byte, 1)); err != nil {
		t.Fatal(err)
	}
	removed := time.Now()
	if r := c.Trivet(t, harness.ClientContext, "stop", "main"); r.Code != 0 {
		t.Fatalf("%+v", r)
	}
	if err := conn.SetReadDeadline(time.Now().Add(waitTimeout)); err != nil {
		t.Fatal(err)
	}
	if _, err := conn.Read(make([]byte, 1)); !errors.Is(err, syscall.ECONNRESET) {
		t.Errorf("Read() after deleting the intercept = %v, want ECONNRESET", err)
	}
	t.Logf("connection reset %s after the deletion", time.Since(removed).Round(time.Millisecond))
}
