package system

import (
	"errors"
	"io"
	"net"
	"strings"
	"syscall"
	"testing"
	"time"

	"trivet/test/harness"
)

// paths counts how the connections of an intercept come, as the user sees it.
func paths(t *testing.T, c *harness.Cluster) map[string]int {
	t.Helper()
	r := c.Trivet(t, harness.ClientContext, "tunnel", "list", "-o", "json")
	out := make(map[string]int)
	for _, x := range harness.JSON[struct{ Items []struct{ Path string } }](t, r).Items {
		kind, _, _ := strings.Cut(x.Path, " ")
		out[kind]++
	}
	return out
}

// TestConnectionsOutliveTheDirectWay: they go on through a server.
func TestConnectionsOutliveTheDirectWay(t *testing.T) {
	c := harness.Start(t)
	const streams = 8
	i := c.StartIntercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartEcho(t)})
	i.Await(t, waitTimeout, "active", 0)
	c.AwaitDirect(t)
	var conns []net.Conn
	said := func(what string) {
		t.Helper()
		for _, conn := range conns {
			if _, err := conn.Write([]byte(what)); err != nil {
				t.Fatal(err)
			}
		}
		for _, conn := range conns {
			got := make([]byte, len(what))
			if _, err := io.ReadFull(conn, got); err != nil || string(got) != what {
				t.Fatalf("%q, %v; want %q", got, err, what)
			}
		}
	}
	for range streams {
		conns = append(conns, open(t, c.V4))
	}
	said("directly")
	if got := paths(t, c); got["direct"] != streams {
		t.Errorf("paths: %v", got)
	}
	harness.BlockPort(t, c.DirectAddr)
	said("through a server")
	if got := paths(t, c); got["relay"] != streams {
		t.Errorf("paths after the direct way was lost: %v", got)
	}
	// New ones do not wait for the way that is lost.
	conns = append(conns, open(t, c.V6))
	said("once more")
}

// TestConnectionsOutliveALaptopThatSleeps: longer than the node believes in its
// carriers. (Where it wakes up it may have another address; carriers are bound to
// none.)
func TestConnectionsOutliveALaptopThatSleeps(t *testing.T) {
	c := harness.Start(t)
	i := c.StartIntercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartEcho(t)})
	i.Await(t, waitTimeout, "active", 0)
	c.AwaitDirect(t)
	conn := open(t, c.V4)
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
		if _, err := conn.Write([]byte("b")); err != nil { // the node finds out
			t.Fatal(err)
		}
		c.AwaitNodeCarriers(t, 0)
		if err := i.Signal(syscall.SIGCONT); err != nil {
			t.Fatal(err)
		}
		if _, err := io.ReadFull(conn, make([]byte, 1)); err != nil {
			t.Fatalf("what was said while it slept: %v", err)
		}
	}
	if e := i.Await(t, waitTimeout, "resumed", 0); e.Message == "" {
		t.Error("the user is not told in words")
	}
}

// TestConnectionsOutliveTheirRelay: transfers go on when the server that relays
// them dies, and end when their intercept is removed.
func TestConnectionsOutliveTheirRelay(t *testing.T) {
	c := harness.Start(t)
	const streams, size = 16, 4 << 20
	echo := harness.StartEcho(t)
	i := c.StartIntercept(t, harness.InterceptOptions{Name: "main", LocalPort: echo, Attach: 1, Args: []string{"--path", "relay"}})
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
	t.Logf("the longest wait for the next bytes was %s", longest.Round(time.Millisecond))
	if e := i.Await(t, waitTimeout, "resumed", 0); e.Message == "" {
		t.Error("the user is not told in words")
	}
	c.Restart(t, 1)

	// A connection that stands still, too, ends with its intercept.
	conn := open(t, c.V4)
	if _, err := conn.Write([]byte("a")); err != nil {
		t.Fatal(err)
	}
	if _, err := conn.Read(make([]byte, 1)); err != nil {
		t.Fatal(err)
	}
	removed := time.Now()
	if r := c.Trivet(t, harness.ClientContext, "intercept", "delete", "main"); r.Code != 0 {
		t.Fatalf("%+v", r)
	}
	if err := conn.SetReadDeadline(time.Now().Add(waitTimeout)); err != nil {
		t.Fatal(err)
	}
	if _, err := conn.Read(make([]byte, 1)); !errors.Is(err, syscall.ECONNRESET) {
		t.Errorf("a connection of a removed intercept ended with %v", err)
	}
	t.Logf("it ended %s after the removal", time.Since(removed).Round(time.Millisecond))
}
