//go:build e2e

package node_test

import (
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"trivet/test/kit/fakemanager"
	"trivet/test/kit/wait"
)

func TestInterceptStealsOverBothFamilies(t *testing.T) {
	t.Parallel()
	r := newPodFixture(t)
	r.serveLaptop()
	stop := r.start()
	r.expectGreeting(4, "app")
	r.intercept()
	r.expectGreeting(4, "laptop")
	r.expectGreeting(6, "laptop")
	c, err := r.dial(4)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if got := readGreeting(c); got != "laptop" {
		t.Fatalf("unexpected greeting %q", got)
	}
	r.manager.SetIntercepts()
	r.awaitGreeting("app")
	r.expectGreeting(6, "app")
	// The established connection is unaffected.
	if _, err := c.Write([]byte("hello\n")); err != nil {
		t.Fatal(err)
	}
	if got := readGreeting(c); got != "hello" {
		t.Errorf("echo = %q, want hello", got)
	}
	c.Close()
	pid := r.trafficPID()
	if err := stop(); err != nil {
		t.Errorf("stop: %v", err)
	}
	r.expectGreeting(4, "app")
	if !hasExited(pid) {
		t.Error("traffic process is still running after stop")
	}
	if log := r.manager.State().Log; !slices.Contains(log, "depart "+session) {
		t.Errorf("the agent did not depart: %v", log)
	}
}

// expectRecovery checks that every connection made a second or more after from is
// served.
func expectRecovery(r *fixture, from time.Time) {
	r.t.Helper()
	time.Sleep(time.Until(from.Add(time.Second))) // the guarantee under test is a deadline
	for range 20 {
		got := r.greeting(4)
		if got != "app" && got != "laptop" {
			r.t.Fatalf("unexpected greeting %q", got)
		}
	}
}

func TestAppAnswersWhenTheTrafficProcessDies(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(*testing.T, int){"hangs": freeze, "is killed": kill} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := newPodFixture(t)
			r.serveLaptop()
			r.start()
			r.intercept()
			r.expectGreeting(4, "laptop")
			pid := r.trafficPID()
			from := time.Now()
			end(t, pid)
			expectRecovery(r, from)
			r.awaitTraffic(pid)
			r.awaitGreeting("laptop")
			if log := r.manager.State().Log; slices.Contains(log, "depart "+session) {
				t.Errorf("agent session was ended: %v", log)
			}
		})
	}
}

func TestConnectionInTheAcceptQueueSurvives(t *testing.T) {
	t.Parallel()
	r := newPodFixture(t)
	r.serveLaptop()
	r.start()
	r.intercept()
	pid := r.trafficPID()
	freeze(t, pid)
	// The heartbeat is still fresh, so this connection is stolen but not accepted.
	c, err := r.dial(4)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if got := readGreeting(c); got != "laptop" {
		t.Errorf("greeting after restart = %q, want laptop", got)
	}
	if next := r.trafficPID(); next == pid {
		t.Error("the traffic process was not replaced")
	}
}

func TestRestartWithoutManagerFailsOpen(t *testing.T) {
	t.Parallel()
	r := newPodFixture(t)
	r.serveLaptop()
	r.start()
	r.intercept()
	r.expectGreeting(4, "laptop")
	r.server.Kill()
	pid := r.trafficPID()
	kill(t, pid)
	r.awaitTraffic(pid)
	// The new process does not know the intercepts.
	expectRecovery(r, time.Now())
	// Its agents start from the persisted state and reconnect immediately.
	r.server.Start()
	r.awaitGreeting("laptop")
	if n := len(r.manager.State().Hellos); n < 1 {
		t.Errorf("got %d hellos, want at least 1", n)
	}
}

func TestSupervisorDeathFailsOpen(t *testing.T) {
	t.Parallel()
	r := newPodFixture(t)
	r.serveLaptop()
	killSupervisor := r.startSupervisor()
	r.intercept()
	r.expectGreeting(4, "laptop")
	r.expectGreeting(6, "laptop")
	pid := r.trafficPID()
	killSupervisor()
	r.expectGreeting(4, "app")
	r.expectGreeting(6, "app")
	wait.Until(r.t, "the traffic process to exit", func() bool { return hasExited(pid) })
	// A new node can start over the leftovers.
	r.start()
	r.awaitGreeting("laptop")
}

// No client accepts the stolen connections, so they fall back to the application.
func TestFallbackPreservesSourceAddress(t *testing.T) {
	t.Parallel()
	r := newPodFixtureWith(t, peerAddressApp)
	r.manager.OnTunnel(nil)
	r.start()
	r.intercept()
	var conns []net.Conn
	for _, family := range []int{4, 6} {
		c, err := r.dial(family)
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		conns = append(conns, c)
	}
	for _, c := range conns {
		if got, want := readGreeting(c), c.LocalAddr().String(); got != want {
			t.Errorf("application saw source %s as %s: %s", want, got, r.manager.State().Verdicts["client-1:one"].GetMessage())
		}
		c.Close()
	}
	wait.Until(r.t, "two fallback connections", func() bool {
		_, metrics := r.admin("/metrics")
		return strings.Contains(metrics, `trivet_node_connections_total{outcome="app",reason="owner_away"} 2`)
	})
}

func TestWorkloadFileChanges(t *testing.T) {
	t.Parallel()
	r := newPodFixture(t)
	r.serveLaptop()
	r.start()
	r.intercept()
	r.expectGreeting(4, "laptop")
	path := filepath.Join(r.dir, "workloads.yaml")
	old, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(path, []byte("workloads: []\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	r.manager.Await("the agent to depart", func(s fakemanager.State) bool {
		return slices.Contains(s.Log, "depart "+session) && len(s.Workloads.GetWorkloads()) == 0
	})
	r.awaitGreeting("app")
	if err := os.WriteFile(path, old, 0o600); err != nil {
		t.Fatal(err)
	}
	r.awaitGreeting("laptop")
}
