//go:build e2e

package system

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"

	"trivet/node/debug/image"
	"trivet/test/kit/containerdtest"
	"trivet/test/kit/harness"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/wait"
)

// TestFeaturesWithServerDown kills each server in turn, leaves it down, and checks
// every feature by its effect. The victim is always the leader and the server that
// both the node and the CLI are using.
//
// No command may fail, even while the failover is in progress. The test polls only
// for data that propagates asynchronously, such as rows and process lists.
func TestFeaturesWithServerDown(t *testing.T) {
	harness.Require(t)
	f := &outageFixture{containerd: containerdtest.Start(t), cluster: harness.StartServers(t)}
	c := f.cluster
	c.Containerd, c.Debug, c.Modules = f.containerd.Address, true, true
	c.StartNode(t, 0)
	loadImage(t, c)
	f.replicas = startReplicas(t, f.containerd)
	stopNode(t, c)

	for victim, server := range c.Dev.Servers {
		if !t.Run(server.Name, func(t *testing.T) { f.testOutage(t, victim) }) {
			return
		}
		c.Restart(t, victim)
		c.WantSameState(t)
	}
}

type outageFixture struct {
	cluster    *harness.Cluster
	containerd *containerdtest.Daemon
	replicas   replicas
	debugEnv   []string
}

func (f *outageFixture) testOutage(t *testing.T, victim int) {
	c := f.cluster
	c.PreferServer(t, victim)
	c.MakeLeader(t, victim)
	c.StartNode(t, victim)
	f.debugEnv = append(loginDebugUser(t, c), "TRIVET_SERVER="+strings.Join(c.ServerAddrs(victim), ","))

	// These are started before the kill and must survive it.
	module := newTestModule(t, "before-"+c.Dev.Servers[victim].Name, "1.0.0")
	module.deploy(t, c)
	watch := module.startWatch(t, c)
	watch.awaitNewRow(t)
	intercept := f.startIntercept(t, "before", victim)
	if got, want := intercept.Await(t, waitTimeout, "connected", 0).Address, c.Dev.Addresses[victim]; got != want {
		t.Fatalf("CLI is connected to %s, want %s", got, want)
	}
	wantNodeConnectedTo(t, c, victim)

	c.MakeLeader(t, victim) // on a busy machine, leadership may have moved
	if err := c.Dev.Servers[victim].Kill(); err != nil {
		t.Fatal(err)
	}

	t.Run("running node", func(t *testing.T) {
		checks := f.featureChecks(victim)
		checks["intercept"] = func(t *testing.T) {
			f.wantBackend(t, intercept.Name)
			intercept.Interrupt(t)
			f.testIntercept(t, victim)
		}
		checks["existing module"] = func(t *testing.T) {
			module.awaitStoredRow(t, c, watch.awaitNewRow(t))
			module.undeploy(t, c)
		}
		runConcurrently(t, checks)
	})
	t.Run("starting node", func(t *testing.T) {
		stopNode(t, c)
		c.StartNode(t, victim)
		runConcurrently(t, f.featureChecks(victim))
	})
	if c.Dev.Servers[victim].Running() {
		t.Error("the killed server was restarted during the test")
	}
}

func (f *outageFixture) featureChecks(victim int) map[string]func(*testing.T) {
	return map[string]func(*testing.T){
		"intercept":    func(t *testing.T) { f.testIntercept(t, victim) },
		"module":       f.testModule,
		"process list": f.testProcessList,
		"debug logs":   f.testDebugLogs,
		"debug trace":  func(t *testing.T) { checkTrace(t, f.debugEnv) },
	}
}

// runConcurrently starts all subtests at once, so that each one meets the failover.
// t.Parallel would limit them to the number of CPUs.
func runConcurrently(t *testing.T, subtests map[string]func(*testing.T)) {
	var wg sync.WaitGroup
	for name, subtest := range subtests {
		wg.Go(func() { t.Run(name, subtest) })
	}
	wg.Wait()
}

// startIntercept intercepts the replicas for a local server that greets with name.
func (f *outageFixture) startIntercept(t *testing.T, name string, firstServer int) *harness.Intercept {
	t.Helper()
	i := startActiveIntercept(t, f.cluster, harness.InterceptOptions{Name: name, LocalPort: startGreeter(t, name), Attach: firstServer})
	f.replicas.awaitBackends(t, name, name)
	return i
}

// wantBackend checks that the next connection to each replica is served by want.
func (f *outageFixture) wantBackend(t *testing.T, want string) {
	t.Helper()
	for _, r := range f.replicas {
		if got, err := r.backend(t.Context()); got != want || err != nil {
			t.Errorf("backend of %s = %q, %v; want %q", r.ID, got, err, want)
		}
	}
}

func (f *outageFixture) testIntercept(t *testing.T, firstServer int) {
	f.startIntercept(t, "after", firstServer).Interrupt(t)
	f.replicas.awaitBackends(t, f.replicas[0].ID, f.replicas[1].ID)
}

func (f *outageFixture) testModule(t *testing.T) {
	m := newTestModule(t, "after", "1.0.0")
	m.deploy(t, f.cluster)
	m.wantRunning(t, f.cluster)
	m.undeploy(t, f.cluster)
}

func (f *outageFixture) testProcessList(t *testing.T) {
	container := f.containerd.Run(t, containerdtest.Spec{
		Namespace: image.DefaultNamespace,
		ID:        "job-" + randomName(8),
		Labels:    map[string]string{"trivet/workload": "job", "trivet/port." + harness.PortName: "8080"},
	})
	defer container.Remove(t)
	// The node reports a container only once it has an address.
	netnstest.Connect(t, netnstest.New(t), container.Net(t))
	wait.For(t, waitTimeout, "the new process is listed", func() error {
		pids, err := f.cluster.ContainerPIDs(t)
		if err != nil || !slices.Contains(pids, container.PID) {
			return fmt.Errorf("PID %d is not among %v: %w", container.PID, pids, err)
		}
		return nil
	})
}

// testDebugLogs looks for a record that is newer than the kill: that of the node
// connecting to a surviving server.
func (f *outageFixture) testDebugLogs(t *testing.T) {
	wait.For(t, waitTimeout, "the node's log names a surviving server", func() error {
		r := harness.Trivet(t, f.debugEnv, "debug", "logs", "root.traffic", "--node", harness.NodeName)
		if r.Code != 0 {
			t.Fatalf("debug logs: exit %d, %s", r.Code, r.Err)
		}
		for _, server := range f.cluster.RunningServers() {
			if strings.Contains(r.Out, f.cluster.Dev.Addresses[server]) {
				return nil
			}
		}
		return errors.New(r.Out)
	})
}

// wantNodeConnectedTo checks in the node's log that its traffic, modules and debug
// processes have all connected to the given server.
func wantNodeConnectedTo(t *testing.T, c *harness.Cluster, server int) {
	t.Helper()
	const processes = 3
	wait.For(t, waitTimeout, "the node connects to its first server", func() error {
		var connected int
		for line := range strings.Lines(c.Node.Stderr()) {
			if strings.Contains(line, "connected to server") && strings.Contains(line, c.Dev.Addresses[server]) {
				connected++
			}
		}
		if connected < processes {
			return fmt.Errorf("%d of %d processes are connected", connected, processes)
		}
		return nil
	})
}

func stopNode(t *testing.T, c *harness.Cluster) {
	t.Helper()
	if err := c.Node.Stop(); err != nil {
		t.Fatal(err)
	}
}
