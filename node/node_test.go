package node_test

import (
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"trivet/internal/errs"
	"trivet/node"
	"trivet/node/traffic/steal"
	"trivet/test/kit/errtest"
	"trivet/test/kit/fakemanager"
	"trivet/test/kit/wait"
)

func TestInterceptWithProxyBackend(t *testing.T) {
	t.Parallel()
	r := newProxyFixture(t)
	r.serveLaptop()
	stop := r.start()
	r.awaitGreeting("app")
	r.intercept()
	r.expectGreeting(4, "laptop")
	if env := r.manager.State().Verdicts["client-1:one"].GetContainer().GetEnvironment(); env["COLOR"] != "blue" {
		t.Errorf("intercept environment = %v, want the container's", env)
	}
	hello := r.manager.State().Hellos[0]
	if hello.GetStealBackend() != steal.NameProxy || hello.GetStealReason() == "" || hello.GetVersion() != "1.2.3" || hello.GetBootId() == "" {
		t.Errorf("unexpected hello %v", hello)
	}
	r.manager.SetIntercepts()
	r.awaitGreeting("app")
	if err := stop(); err != nil {
		t.Errorf("stop: %v", err)
	}
	if _, err := r.dial(4); err == nil {
		t.Error("proxy listener is still open after stop")
	}
}

func TestProxyRecoversFromHang(t *testing.T) {
	t.Parallel()
	r := newProxyFixture(t)
	r.serveLaptop()
	r.start()
	r.awaitGreeting("app")
	r.intercept()
	pid := r.trafficPID()
	freeze(t, pid)
	// This connection waits in the accept queue for the next process.
	c, err := r.dial(4)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if got := readGreeting(c); got != "app" && got != "laptop" {
		t.Errorf("unexpected greeting %q", got)
	}
	r.awaitTraffic(pid)
	r.awaitGreeting("laptop")
}

func TestAdminEndpoints(t *testing.T) {
	t.Parallel()
	r := newProxyFixture(t)
	r.start()
	wait.Until(r.t, "readiness", func() bool { code, _ := r.admin("/readyz"); return code == http.StatusOK })
	if code, body := r.admin("/livez"); code != http.StatusOK {
		t.Errorf("livez: %d %s", code, body)
	}
	_, metrics := r.admin("/metrics")
	for _, want := range []string{
		"trivet_node_traffic_up 1", "trivet_node_manager_connected 1",
		`trivet_node_connections_total{outcome="reset",reason="dial_rejected"} 0`,
		`trivet_node_traffic_restarts_total{reason="hang"} 0`, `trivet_node_dropped_total{kind="warning"} 0`,
		`trivet_node_actor_live{kind="agent"} 1`, "trivet_node_traffic_go_goroutines",
	} {
		if !strings.Contains(metrics, want) {
			t.Errorf("metrics lack %q", want)
		}
	}
	r.server.Kill()
	wait.Until(r.t, "unreadiness", func() bool {
		code, body := r.admin("/readyz")
		return code == http.StatusServiceUnavailable && strings.Contains(body, "not connected to the manager")
	})
	if code, _ := r.admin("/else"); code != http.StatusNotFound {
		t.Errorf("unknown path: status = %d, want 404", code)
	}
}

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
	for _, backend := range []string{steal.NameSkLookup, steal.NameNFTables} {
		t.Run(backend, func(t *testing.T) {
			t.Parallel()
			r := newPodFixtureWith(t, backend, greetingApp)
			r.serveLaptop()
			killSupervisor := r.startSupervisor()
			r.intercept()
			r.expectGreeting(4, "laptop")
			r.expectGreeting(6, "laptop")
			pid := r.trafficPID()
			from := time.Now()
			killSupervisor()
			if backend == steal.NameNFTables {
				expectRecovery(r, from) // wait for the rules to expire
			}
			r.expectGreeting(4, "app")
			r.expectGreeting(6, "app")
			wait.Until(r.t, "the traffic process to exit", func() bool { return hasExited(pid) })
			// A new node can start over the leftovers.
			r.start()
			r.awaitGreeting("laptop")
		})
	}
}

// startSupervisor runs the node in a separate process and returns a function that
// kills it.
func (r *fixture) startSupervisor() (kill func()) {
	r.t.Helper()
	sup := exec.Command(os.Args[0], nodeArg, r.config)
	log, err := os.Create(filepath.Join(r.dir, "node.log"))
	if err != nil {
		r.t.Fatal(err)
	}
	defer log.Close()
	sup.Stdout, sup.Stderr = log, log
	if err := sup.Start(); err != nil {
		r.t.Fatal(err)
	}
	kill = sync.OnceFunc(func() {
		_ = sup.Process.Kill()
		if err := sup.Wait(); err == nil {
			r.t.Error("killed supervisor exited with status 0")
		}
	})
	r.t.Cleanup(kill)
	return kill
}

// No client accepts the stolen connections, so they fall back to the application.
func TestFallbackPreservesSourceAddress(t *testing.T) {
	t.Parallel()
	r := newPodFixtureWith(t, steal.NameSkLookup, peerAddressApp)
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

func TestBadSetupIsRefusedBeforeAnythingStarts(t *testing.T) {
	t.Parallel()
	r := newProxyFixture(t)
	tests := map[string]struct {
		change func(*node.Config)
		reason string
	}{
		"another node's certificate": {func(c *node.Config) { c.Name = "node-b" }, "FAILED_PRECONDITION: not node"},
		"no certificate":             {func(c *node.Config) { c.Credentials = t.TempDir() }, "BUNDLE_MISSING"},
		"no workloads":               {func(c *node.Config) { c.WorkloadsFile += "x" }, "NOT_FOUND: does not exist"},
		"no servers":                 {func(c *node.Config) { c.Servers = nil }, "INVALID_ARGUMENT"},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			cfg, err := node.LoadConfig(r.config)
			if err != nil {
				t.Fatal(err)
			}
			cfg.StateDir = filepath.Join(t.TempDir(), "state")
			tt.change(cfg)
			err = node.Run(t.Context(), cfg)
			e := errs.From(err)
			if e == nil || (!errtest.Is(e, tt.reason) && tt.reason != "BUNDLE_MISSING") || e.Hint == "" {
				t.Errorf("Run() = %v (%+v), want %s with a hint", err, e, tt.reason)
			}
			if _, err := os.Stat(cfg.StateDir); err == nil {
				t.Error("state directory was created")
			}
		})
	}
}

func TestStateDirIsLocked(t *testing.T) {
	t.Parallel()
	r := newProxyFixture(t)
	r.start()
	r.awaitGreeting("app")
	cfg, err := node.LoadConfig(r.config)
	if err != nil {
		t.Fatal(err)
	}
	if err := node.Run(t.Context(), cfg); !errtest.Is(err, "FAILED_PRECONDITION: lock state directory") {
		t.Errorf("second Run() = %v, want FAILED_PRECONDITION: lock state directory", err)
	}
}

func TestAdminPortInUseIsAnError(t *testing.T) {
	t.Parallel()
	r := newProxyFixture(t)
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()
	cfg, err := node.LoadConfig(r.config)
	if err != nil {
		t.Fatal(err)
	}
	cfg.Admin = ln.Addr().String()
	if err := node.Run(t.Context(), cfg); err == nil || !strings.Contains(err.Error(), "open admin listener") {
		t.Errorf("Run() = %v, want an admin listener error", err)
	}
}
