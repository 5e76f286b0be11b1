package node_test

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"path/filepath"
	"strconv"
	"testing"
	"time"

	"trivet/internal/netns"
	"trivet/internal/netns/netnstest"
	"trivet/node/traffic/steal"
	"trivet/node/workload"
	"trivet/proto/telepresence/manager"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/test/containerdtest"
	"trivet/test/fakemanager"
	"trivet/test/wait"
)

// visits makes the rig's visitors come from there.
func (r *rig) visits(from *netnstest.Namespace, pod netip.Addr) {
	r.dial = func(int) (net.Conn, error) {
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		return netns.Dial(ctx, from.NS, "tcp", netip.AddrPortFrom(pod, appPort).String(), nil)
	}
}

func TestPodThatComesBackUnderTheSamePathIsAttachedAgain(t *testing.T) {
	t.Parallel()
	r := newPod(t)
	r.laptop()
	r.start()
	r.intercept()
	r.expect(4, "laptop")
	r.manager.Await("the agent", func(s fakemanager.State) bool { return s.Agents[session] != nil })

	// The name of the pod's namespace now stands for another one.
	visitor, pod := netnstest.New(t), netnstest.New(t)
	_, end := netnstest.Connect(t, visitor, pod)
	ln, err := netns.Listen(t.Context(), pod.NS, "tcp", ":"+strconv.Itoa(appPort))
	if err != nil {
		t.Fatal(err)
	}
	greet(t, ln, "app")
	r.visits(visitor, end.V4)
	r.expect(4, "app")
	name := filepath.Base(r.place)
	if err := netns.Unbind(name); err != nil {
		t.Fatal(err)
	}
	if _, err := pod.NS.Bind(name); err != nil {
		t.Fatal(err)
	}
	r.awaitAnswer("laptop")
}

// newContainer makes a rig whose pod is a container, and nothing but containerd to
// tell of it.
func newContainer(t *testing.T) (*rig, *containerdtest.Container, *netnstest.Namespace) {
	t.Helper()
	err := steal.Probe()
	if errors.Is(err, errors.ErrUnsupported) {
		t.Skip(err)
	}
	if err != nil {
		t.Fatal(err)
	}
	d := containerdtest.Start(t)
	c := d.Run(t, containerdtest.Spec{
		ID: "echo-0", Env: []string{"GREETING=app", "COLOUR=blue"},
		Labels: map[string]string{"trivet/workload": workloadName, "trivet/container": "app", "trivet/port.http": strconv.Itoa(appPort)},
	})
	visitor := netnstest.New(t)
	_, end := netnstest.Connect(t, visitor, c.Net(t))
	r := newRig(t, steal.NameSkLookup, "ip: 10.0.0.1, hostNetwork: true", "")
	r.configure(steal.NameSkLookup, "containerd", map[string]any{"address": d.Address, "namespaces": []string{"default"}})
	r.manager.Order(&nodev1.WantedAgent{
		Namespace: "default", Workload: workloadName, PodUid: workload.PodUID("node-a", "default", "echo-0"),
	})
	r.visits(visitor, end.V4)
	return r, c, visitor
}

func TestContainerIsInterceptedAgainAfterItsRestart(t *testing.T) {
	t.Parallel()
	r, c, visitor := newContainer(t)
	r.laptop()
	r.start()
	r.awaitAnswer("app") // it may be a moment before it listens
	r.intercept()
	r.expect(4, "laptop")
	if env := r.manager.State().Intercepts["client-1:one"].GetEnvironment(); env["COLOUR"] != "blue" {
		t.Errorf("the owner got the environment %v", env)
	}
	c.Stop(t)
	c.Start(t)
	_, end := netnstest.Connect(t, visitor, c.Net(t))
	r.visits(visitor, end.V4)
	r.awaitAnswer("laptop")
	r.manager.SetIntercepts()
	r.awaitAnswer("app")
}

func TestReplacedContainerIsPaused(t *testing.T) {
	t.Parallel()
	r, c, _ := newContainer(t)
	r.laptop()
	stop := r.start()
	replace := func() {
		r.manager.SetIntercepts(fakemanager.Intercept("client-1", "one", workloadName, func(i *manager.InterceptInfo) {
			i.Spec.Replace = true
		}))
		r.manager.Await("an active intercept", func(s fakemanager.State) bool {
			return s.Intercepts["client-1:one"].GetDisposition() == manager.InterceptDispositionType_ACTIVE
		})
	}
	replace()
	// It was approved, so the app is away.
	if got := c.Status(t); got != "paused" {
		t.Errorf("the container is %s", got)
	}
	r.expect(4, "laptop")

	pid := r.trafficPID()
	kill(t, pid)
	r.awaitTraffic(pid)
	r.awaitAnswer("laptop")
	wait.Until(r.t, "the next pause", func() bool { return c.Status(t) == "paused" })
	r.manager.SetIntercepts()
	wait.Until(r.t, "the app's return", func() bool { return c.Status(t) == "running" })
	r.expect(4, "app")

	replace()
	if err := stop(); err != nil {
		t.Errorf("stop: %v", err)
	}
	if got := c.Status(t); got != "running" {
		t.Errorf("the container is %s after the end of the node", got)
	}
}
