//go:build e2e

package node_test

import (
	"path/filepath"
	"strconv"
	"testing"

	"trivet/internal/sys/netns"
	"trivet/node/traffic/steal"
	"trivet/node/traffic/steal/sklookup"
	"trivet/node/workload"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/test/kit/containerdtest"
	"trivet/test/kit/fakemanager"
	"trivet/test/kit/needs"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/wait"
)

func TestReattachAfterNamespaceIsReplaced(t *testing.T) {
	t.Parallel()
	r := newPodFixture(t)
	r.serveLaptop()
	r.start()
	r.intercept()
	r.expectGreeting(4, "laptop")
	r.manager.Await("the agent", func(s fakemanager.State) bool { return s.Agents[session] != nil })

	// Bind the pod's path to a new namespace.
	downstream, pod := netnstest.New(t), netnstest.New(t)
	_, end := netnstest.Connect(t, downstream, pod)
	ln, err := netns.Listen(t.Context(), pod.NS, "tcp", ":"+strconv.Itoa(appPort))
	if err != nil {
		t.Fatal(err)
	}
	serveGreeting(t, ln, "app")
	r.dialFrom(downstream, end.V4)
	r.expectGreeting(4, "app")
	name := filepath.Base(r.netnsPath)
	if err := netns.Unbind(name); err != nil {
		t.Fatal(err)
	}
	if _, err := pod.NS.Bind(name); err != nil {
		t.Fatal(err)
	}
	r.awaitGreeting("laptop")
}

// newContainerFixture returns a fixture whose pod is discovered through containerd.
func newContainerFixture(t *testing.T) (*fixture, *containerdtest.Container, *netnstest.Namespace) {
	t.Helper()
	needs.Kernel(t, sklookup.Probe)
	d := containerdtest.Start(t)
	c := d.Run(t, containerdtest.Spec{
		ID: "echo-0", Env: []string{"GREETING=app", "COLOR=blue"},
		Labels: map[string]string{"trivet/workload": workloadName, "trivet/container": "app", "trivet/port.http": strconv.Itoa(appPort)},
	})
	downstream := netnstest.New(t)
	_, end := netnstest.Connect(t, downstream, c.Net(t))
	r := newFixture(t, steal.NameSkLookup, "ip: 10.0.0.1, hostNetwork: true", "")
	r.configure(steal.NameSkLookup, "containerd", map[string]any{"address": d.Address, "namespaces": []string{"default"}})
	r.manager.AssignAgents(&nodev1.AgentAssignment{
		Namespace: "default", Workload: workloadName, PodUid: workload.PodUID("node-a", "default", "echo-0"),
	})
	r.dialFrom(downstream, end.V4)
	return r, c, downstream
}

func TestContainerIsInterceptedAgainAfterItsRestart(t *testing.T) {
	t.Parallel()
	r, c, downstream := newContainerFixture(t)
	r.serveLaptop()
	r.start()
	r.awaitGreeting("app") // it may not be listening yet
	r.intercept()
	r.expectGreeting(4, "laptop")
	if env := r.manager.State().Verdicts["client-1:one"].GetContainer().GetEnvironment(); env["COLOR"] != "blue" {
		t.Errorf("intercept environment = %v, want the container's", env)
	}
	c.Stop(t)
	c.Start(t)
	_, end := netnstest.Connect(t, downstream, c.Net(t))
	r.dialFrom(downstream, end.V4)
	r.awaitGreeting("laptop")
	r.manager.SetIntercepts()
	r.awaitGreeting("app")
}

func TestReplacedContainerIsPaused(t *testing.T) {
	t.Parallel()
	r, c, _ := newContainerFixture(t)
	r.serveLaptop()
	stop := r.start()
	replace := func() {
		r.manager.SetIntercepts(fakemanager.NewIntercept("client-1", "one", workloadName, func(i *nodev1.Intercept) {
			i.Replace = true
		}))
		r.manager.AwaitIntercept("client-1:one", nodev1.Intercept_STATE_ACTIVE)
	}
	replace()
	// Approval implies that the container is paused.
	if got := c.Status(t); got != "paused" {
		t.Errorf("container status = %s, want paused", got)
	}
	r.expectGreeting(4, "laptop")

	pid := r.trafficPID()
	kill(t, pid)
	r.awaitTraffic(pid)
	r.awaitGreeting("laptop")
	wait.Until(r.t, "the next pause", func() bool { return c.Status(t) == "paused" })
	r.manager.SetIntercepts()
	wait.Until(r.t, "the container to resume", func() bool { return c.Status(t) == "running" })
	r.expectGreeting(4, "app")

	replace()
	if err := stop(); err != nil {
		t.Errorf("stop: %v", err)
	}
	if got := c.Status(t); got != "running" {
		t.Errorf("container status after stop = %s, want running", got)
	}
}
