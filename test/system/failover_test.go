//go:build e2e

package system

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
)

// leaderKills is the number of leaders killed per case.
var leaderKills = needs.Scale(1, 2)

// TestInterceptSurvivesLeaderLoss kills the leader during an intercept, with the
// client attached either to the leader or to a follower.
func TestInterceptSurvivesLeaderLoss(t *testing.T) {
	harness.Require(t, harness.NGINX)
	c := harness.Start(t)
	local := harness.StartLocal(t)
	for _, tc := range []struct {
		name   string
		attach func(leader int) int
	}{
		{"attached to the leader", func(leader int) int { return leader }},
		{"attached to a follower", func(leader int) int { return (leader + 1) % 3 }},
	} {
		t.Run(tc.name, func(t *testing.T) {
			for range leaderKills {
				leader := c.Leader(t)
				attach := tc.attach(leader)
				i := c.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: local.Port, Attach: attach})
				if got := i.Await(t, waitTimeout, "connected", 0).Address; got != c.Dev.Addresses[attach] {
					t.Fatalf("the client is attached to %s, want %s", got, c.Dev.Addresses[attach])
				}
				checkLeaderCrash(t, c, i, leader)
				i.Interrupt(t)
			}
		})
	}
	// Stop each server in turn, so that the node's server is included.
	for server, p := range c.Dev.Servers {
		t.Run("graceful stop/"+p.Name, func(t *testing.T) { testGracefulLeaderStop(t, c, local, server) })
	}
	wantBackend(t, c, harness.App)
	c.WantSameState(t)
}

// testGracefulLeaderStop sends SIGTERM to the leader while the client is attached
// to it, requests are flowing, and writes go through a follower.
func testGracefulLeaderStop(t *testing.T, c *harness.Cluster, local *harness.Nginx, leader int) {
	c.MakeLeader(t, leader)
	i := c.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: local.Port, Attach: leader})
	sessions := c.SessionIDs(t, leader)
	load := harness.StartLoad(c.V4, c.V6)
	defer load.Stop()
	w := startWriter(c, (leader+1)%3)
	defer func() { _, _ = w.stop() }()

	// On a busy machine, leadership may have moved.
	c.MakeLeader(t, leader)
	signaled := time.Now()
	stopped := c.Dev.Servers[leader]
	if err := stopped.Signal(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	select {
	case <-stopped.Done():
	case <-harness.Deadline(t, waitTimeout).Done():
		t.Fatalf("%s did not exit", stopped.Name)
	}
	ended := time.Now()
	if err := load.Await(harness.Deadline(t, waitTimeout), 20, harness.Local, ended); err != nil {
		t.Fatal(err)
	}
	longest, err := w.stop()
	if err != nil {
		t.Errorf("write failed during leader shutdown: %v", err)
	}
	if next := c.Leader(t); next == leader {
		t.Errorf("%s is still the leader", stopped.Name)
	}
	wantLogged(t, stopped.LogFile, "transferred leadership")
	responses := load.Stop()
	if err := harness.CheckBackend(responses, harness.Local); err != nil {
		t.Errorf("during leader shutdown: %v", err)
	}
	t.Logf("%s exited %s after SIGTERM; slowest write %s, slowest request %s", stopped.Name,
		ended.Sub(signaled).Round(time.Millisecond), longest.Round(time.Millisecond), harness.MaxLatency(responses).Round(time.Millisecond))
	wantIntercept(t, c, i)
	wantSessions(t, c, sessions)
	c.Restart(t, leader)
	c.WantSameState(t)
	i.Interrupt(t)
}

// A writer sends sequential writes to one server.
type writer struct {
	stop func() (longest time.Duration, err error)
}

func startWriter(c *harness.Cluster, server int) *writer {
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	var longest time.Duration
	var failed error
	go func() {
		defer close(done)
		for failed == nil && ctx.Err() == nil {
			start := time.Now()
			// Let the last write finish after stop is called.
			_, failed = c.Ops.Clients[server].PutConfig(context.WithoutCancel(ctx),
				&operatorv1.PutConfigRequest{Key: "writer", Value: []byte(start.String())})
			longest = max(longest, time.Since(start))
		}
	}()
	return &writer{stop: func() (time.Duration, error) {
		cancel()
		<-done
		return longest, failed
	}}
}

func wantLogged(t *testing.T, file, text string) {
	t.Helper()
	if err := checkLogged(file, text); err != nil {
		t.Error(err)
	}
}

// checkLogged returns an error unless the log file contains text.
func checkLogged(file, text string) error {
	raw, err := os.ReadFile(file)
	if err == nil && !strings.Contains(string(raw), text) {
		err = fmt.Errorf("%s does not contain %q", file, text)
	}
	return err
}

// wantSessions checks that every running server lists exactly the given sessions.
func wantSessions(t *testing.T, c *harness.Cluster, want []string) {
	t.Helper()
	for _, s := range c.RunningServers() {
		if diff := cmp.Diff(want, c.SessionIDs(t, s)); diff != "" {
			t.Errorf("%s: sessions changed (-before +after):\n%s", c.Dev.Servers[s].Name, diff)
		}
	}
}

// checkLeaderCrash kills and restarts the leader and checks that the intercept and
// all sessions survive.
func checkLeaderCrash(t *testing.T, c *harness.Cluster, i *harness.Intercept, leader int) {
	t.Helper()
	sessions := c.SessionIDs(t, leader)
	if !slices.Contains(sessions, i.Session) {
		t.Fatalf("sessions = %v, want them to include %s", sessions, i.Session)
	}
	killed := time.Now()
	if err := c.Dev.Servers[leader].Kill(); err != nil {
		t.Fatal(err)
	}
	acked, err := c.Ops.FirstWrite(harness.Deadline(t, waitTimeout), leader)
	if err != nil {
		t.Fatal(err)
	}
	responses := harness.GetConcurrently(t.Context(), 20, c.V4, c.V6)
	if err := harness.CheckBackend(responses, harness.Local); err != nil {
		t.Errorf("after the failover: %v", err)
	}
	t.Logf("killed %s: first write after %s, 20 requests served %s later", c.Dev.Servers[leader].Name,
		acked.Sub(killed).Round(time.Millisecond), time.Since(acked).Round(time.Millisecond))
	wantIntercept(t, c, i)

	c.Restart(t, leader)
	c.WantSameState(t)
	wantIntercept(t, c, i)
	wantSessions(t, c, sessions)
	if renewed := i.Events("renewed", 0); len(renewed) > 0 {
		t.Errorf("the client got a new session: %+v", renewed)
	}
}

// wantIntercept checks that every running server lists i as the only intercept and
// as active.
func wantIntercept(t *testing.T, c *harness.Cluster, i *harness.Intercept) {
	t.Helper()
	for _, s := range c.RunningServers() {
		got := c.Intercepts(t, s)
		if len(got) != 1 || got[0].ID != i.ID || got[0].Disposition != "ACTIVE" || got[0].OwnerState != "PRESENT" {
			t.Errorf("%s lists %+v, want intercept %s ACTIVE with owner PRESENT", c.Dev.Servers[s].Name, got, i.ID)
		}
	}
}
