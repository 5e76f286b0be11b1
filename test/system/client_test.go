//go:build e2e

package system

import (
	"fmt"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// TestForegroundIntercept covers the lifecycle of the "intercept" command.
func TestForegroundIntercept(t *testing.T) {
	harness.Require(t, harness.NGINX, harness.Curl)
	c := harness.Start(t)
	local := harness.StartLocal(t)
	t.Run("no local listener", func(t *testing.T) { testNoLocalListener(t, c) })
	t.Run("SIGINT cleans up", func(t *testing.T) { testInterrupt(t, c, local) })
	t.Run("takeover", func(t *testing.T) { testTakeover(t, c, local) })
	t.Run("hot reload", func(t *testing.T) { testHotReload(t, c) })
	t.Run("hot reload with a filter", func(t *testing.T) { testHotReload(t, c, "--route", "/tea") })
	t.Run("request log", func(t *testing.T) { testRequestLog(t, c, local) })
	// This must run last because it leaves a session behind.
	t.Run("client killed", func(t *testing.T) { testClientKilled(t, c, local) })
}

// testNoLocalListener intercepts to a closed local port.
func testNoLocalListener(t *testing.T, c *harness.Cluster) {
	port := harness.FreePort(t)
	i := c.StartIntercept(t, harness.InterceptOptions{Name: "main", LocalPort: port})
	warning := i.Await(t, waitTimeout, "warning", 0)
	wantContains(t, "warning", warning.Message, fmt.Sprintf("nothing is listening on 127.0.0.1:%d", port))
	wantContains(t, "hint", warning.Hint, fmt.Sprintf("port %d", port))
	if first := i.All(0)[0]; first != warning {
		t.Errorf("first event = %+v, want the warning", first)
	}
	i.Await(t, waitTimeout, "active", 0)
	// Connections are stolen only once the agent has armed the port.
	wait.For(t, waitTimeout, "a request is refused", func() error {
		if v := c.V4.Get(t.Context()); v.Err == nil {
			return fmt.Errorf("request was %v", v)
		}
		return nil
	})

	for _, v := range []*harness.Downstream{c.V4, c.V6} {
		from := i.Mark()
		r := c.Curl(harness.Deadline(t, waitTimeout), t, v.URL("index.html"))
		if r.Code != harness.CurlReceiveError && r.Code != harness.CurlEmptyReply && r.Code != harness.CurlRefused {
			t.Errorf("curl: exit %d, printed %q, %s; want a reset", r.Code, r.Out, r.Err)
		}
		refused := i.Await(t, waitTimeout, "refused", from)
		wantContains(t, "refusal", refused.Message, "nothing is listening on")
		wantContains(t, "refusal hint", refused.Hint, fmt.Sprintf("port %d", port))
	}

	// Traffic must flow as soon as the local process starts listening.
	ln, err := net.Listen("tcp4", fmt.Sprintf("127.0.0.1:%d", port))
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()
	conn := openConn(t, c.V4)
	if _, err := ln.Accept(); err != nil {
		t.Fatal(err)
	}
	conn.Close()
	i.Interrupt(t)
	c.WantSameState(t)
}

func wantContains(t *testing.T, desc, got, want string) {
	t.Helper()
	if !strings.Contains(got, want) {
		t.Errorf("%s = %q, want it to contain %q", desc, got, want)
	}
}

// testInterrupt checks that SIGINT removes the intercept and its session.
func testInterrupt(t *testing.T, c *harness.Cluster, local *harness.Nginx) {
	before := c.SessionIDs(t, 0)
	i := c.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: local.Port, Attach: 1})
	if !slices.Contains(c.SessionIDs(t, 2), i.Session) {
		t.Errorf("session %s is not listed", i.Session)
	}
	i.Interrupt(t)
	if removed := i.Events("removed", 0); len(removed) != 1 {
		t.Errorf("got %d removed events, want 1", len(removed))
	}
	wantBackend(t, c, harness.App)
	c.WantSameState(t)
	for s := range c.Dev.Servers {
		if got := c.Intercepts(t, s); len(got) != 0 {
			t.Errorf("server %d still lists %+v", s, got)
		}
		if diff := cmp.Diff(before, c.SessionIDs(t, s)); diff != "" {
			t.Errorf("server %d: sessions changed (-before +after):\n%s", s, diff)
		}
	}
}

// testClientKilled checks that traffic returns to the application when the client
// dies.
func testClientKilled(t *testing.T, c *harness.Cluster, local *harness.Nginx) {
	i := c.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: local.Port})
	load := harness.StartLoad(c.V4, c.V6)
	defer load.Stop()
	killed := time.Now()
	if err := i.Kill(); err != nil {
		t.Fatal(err)
	}
	if err := load.Await(harness.Deadline(t, waitTimeout), 20, harness.App, killed); err != nil {
		t.Fatal(err)
	}
	wait.For(t, waitTimeout, "the owner is marked away", func() error {
		for _, s := range c.RunningServers() {
			got := c.Intercepts(t, s)
			if len(got) != 1 || got[0].ID != i.ID {
				t.Fatalf("server %d lists %+v, want intercept %s", s, got, i.ID)
			}
			if got[0].OwnerState != "AWAY" {
				return fmt.Errorf("server %d lists %+v", s, got[0])
			}
		}
		return nil
	})
	away := time.Now()
	if err := load.Await(harness.Deadline(t, waitTimeout), 20, harness.App, away); err != nil {
		t.Fatal(err)
	}
	for _, v := range harness.StartedAfter(load.Stop(), away) {
		if v.Err != nil || v.Backend != harness.App {
			t.Errorf("request sent while the owner was away: %v", v)
		}
	}

	// Another client can now take over the port.
	other := c.Intercept(t, harness.InterceptOptions{Name: "mine", LocalPort: local.Port, Context: harness.OtherClientContext, Args: []string{"--force"}})
	wantBackend(t, c, harness.Local)
	other.Interrupt(t)
	wantBackend(t, c, harness.App)
	c.WantSameState(t)
}
