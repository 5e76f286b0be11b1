//go:build e2e

package containerd_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/expfmt"

	"trivet/node/workload"
	"trivet/node/workload/containerd"
	"trivet/test/kit/containerdtest"
	"trivet/test/kit/metricdoc"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/wait"
)

const testTimeout = 60 * time.Second

// fixture is a running Source with its own containerd.
type fixture struct {
	*containerd.Source
	t        *testing.T
	daemon   *containerdtest.Daemon
	dir      string
	registry *prometheus.Registry
	stop     func()

	mu      sync.Mutex
	lastErr error // guarded by mu
}

func startSource(t *testing.T, d *containerdtest.Daemon, dir string) *fixture {
	t.Helper()
	return startSuccessor(t, d, dir, nil)
}

func startSuccessor(t *testing.T, d *containerdtest.Daemon, dir string, activated <-chan struct{}) *fixture {
	t.Helper()
	r := &fixture{t: t, daemon: d, dir: dir, registry: prometheus.NewRegistry()}
	cfg := containerd.Config{
		Settings: containerd.Settings{Address: d.Address, Namespaces: []string{"default", "k8s.io", "moby"}, Docker: dir + "/no-docker"},
		Node:     "node-a", Dir: dir,
		State: func(err error) {
			r.mu.Lock()
			defer r.mu.Unlock()
			r.lastErr = err
		},
		Timeout: 2 * time.Second, Logger: slog.New(slog.NewTextHandler(t.Output(), nil)), Registry: r.registry, Activated: activated,
	}
	cfg.SetDefaults()
	source, err := containerd.Open(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	r.Source = source
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		source.Run(ctx)
		source.Close()
	}()
	r.stop = func() { cancel(); <-ended }
	t.Cleanup(r.stop)
	return r
}

// awaitPod waits until the workload's only pod, or nil if it has none, satisfies
// cond.
func (r *fixture) awaitPod(name, desc string, cond func(*workload.Pod) bool) *workload.Pod {
	r.t.Helper()
	end := time.After(testTimeout)
	for {
		set, changed := r.Get()
		var pod *workload.Pod
		for _, w := range set.Workloads {
			if w.Name == name {
				pod = w.Pods[0]
			}
		}
		if cond(pod) {
			return pod
		}
		select {
		case <-changed:
		case <-end:
			r.t.Fatalf("timed out waiting for %s; pod = %+v", desc, pod)
		}
	}
}

func exists(p *workload.Pod) bool { return p != nil }
func isGone(p *workload.Pod) bool { return p == nil }

// runContainer starts a container with a network address.
func runContainer(t *testing.T, d *containerdtest.Daemon, id string, labels map[string]string) (*containerdtest.Container, netnstest.End) {
	t.Helper()
	c := d.Run(t, containerdtest.Spec{ID: id, Labels: labels, Mounts: map[string]string{"/data": t.TempDir()}})
	_, end := netnstest.Connect(t, netnstest.New(t), c.Net(t))
	return c, end
}

func TestSourceTracksContainers(t *testing.T) {
	t.Parallel()
	d := containerdtest.Start(t)
	r := startSource(t, d, t.TempDir())
	labels := map[string]string{"trivet/workload": "web", "trivet/port.http": "8080/TCP"}
	c, end := runContainer(t, d, "web-0", labels)
	pod := r.awaitPod("web", "a pod", exists)
	if pod.IP != end.V4 || pod.Name != "web-0" || len(pod.Containers) != 1 {
		t.Fatalf("pod is %+v", pod)
	}
	app := pod.Containers[0]
	if env, err := app.Environment(); err != nil || env["GREETING"] != "web-0" || app.PID() != c.PID || app.Ports[0].Number != 8080 ||
		!slices.Equal(app.Mounts, []string{"/data"}) {
		t.Errorf("container is %+v with %v, %v", app, env, err)
	}

	// Another container joins the pod's network.
	side := d.Run(t, containerdtest.Spec{ID: "side", Net: c.NetPath(), Port: 8081})
	r.awaitPod("web", "two containers", func(p *workload.Pod) bool { return p != nil && len(p.Containers) == 2 })
	side.Remove(t)
	r.awaitPod("web", "one container", func(p *workload.Pod) bool { return p != nil && len(p.Containers) == 1 })

	// A restart moves the pod to a new network namespace.
	c.Stop(t)
	r.awaitPod("web", "pod removal", isGone)
	if env, err := app.Environment(); err == nil || len(env) > 0 || app.Files() != nil || app.PID() != 0 {
		t.Errorf("a removed container keeps %v, %v, %+v and the PID %d", env, err, app.Files(), app.PID())
	}
	c.Start(t)
	_, end = netnstest.Connect(t, netnstest.New(t), c.Net(t))
	again := r.awaitPod("web", "the restarted pod", exists)
	if again.UID != pod.UID || again.Net.ID == pod.Net.ID || again.IP != end.V4 || again.Equal(pod) {
		t.Errorf("pod is %+v, was %+v", again, pod)
	}

	// The port is below the ephemeral range, which other tests on this host use.
	host := d.Run(t, containerdtest.Spec{ID: "host", Labels: map[string]string{"trivet/workload": "host"}, HostNetwork: true, Port: 28080})
	if p := r.awaitPod("host", "the host-network pod", exists); !p.Net.Host || p.Refusal == "" || !strings.Contains(p.RefusalHint, "containerd.hostNetwork") {
		t.Errorf("pod is %+v", p)
	}
	host.Remove(t)
	r.awaitPod("host", "pod removal", isGone)
}

func TestContainerdUnreachable(t *testing.T) {
	t.Parallel()
	d := containerdtest.Start(t)
	dir := t.TempDir()
	r := startSource(t, d, dir)
	stays, _ := runContainer(t, d, "stays", map[string]string{"trivet/workload": "stays"})
	leaves, _ := runContainer(t, d, "leaves", map[string]string{"trivet/workload": "leaves"})
	before := r.awaitPod("stays", "a pod", exists)
	r.awaitPod("leaves", "another pod", exists)
	unreachable := func() bool {
		r.mu.Lock()
		defer r.mu.Unlock()
		return r.lastErr != nil
	}

	d.Kill(t)
	wait.Until(r.t, "containerd is reported unreachable", unreachable)
	if err := syscall.Kill(leaves.PID, syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	r.awaitPod("leaves", "pod removal without an event", isGone)
	if now := r.awaitPod("stays", "the other pod", exists); !now.Equal(before) {
		t.Errorf("pod is %+v, was %+v", now, before)
	}
	// A Source that starts without containerd uses the cache.
	r.stop()
	r = startSource(t, d, dir)
	if now := r.awaitPod("stays", "the cached pod", exists); !now.Equal(before) {
		t.Errorf("pod is %+v, was %+v", now, before)
	}

	d.Launch(t)
	wait.Until(r.t, "containerd is reported reachable", func() bool { return !unreachable() })
	runContainer(t, d, "new", map[string]string{"trivet/workload": "new"})
	r.awaitPod("new", "a new pod", exists)

	d.Signal(t, syscall.SIGSTOP)
	r.Reload()
	wait.Until(r.t, "hung containerd is reported unreachable", unreachable)
	r.awaitPod("stays", "the cached pod", exists)
	d.Signal(t, syscall.SIGCONT)
	wait.Until(r.t, "containerd is reported reachable", func() bool { return !unreachable() })
	stays.Stop(t)
	r.awaitPod("stays", "pod removal", isGone)
}

// replace calls Replace and waits for the result.
func (r *fixture) replace(uid string, containers ...string) {
	r.t.Helper()
	select {
	case err := <-r.Replace(uid, containers):
		if err != nil {
			r.t.Fatalf("replace %v: %v", containers, err)
		}
	case <-time.After(testTimeout):
		r.t.Fatalf("Replace(%v) timed out", containers)
	}
}

func TestReplacedAppsArePaused(t *testing.T) {
	t.Parallel()
	d := containerdtest.Start(t)
	dir := t.TempDir()
	r := startSource(t, d, dir)
	c, _ := runContainer(t, d, "web", map[string]string{"trivet/workload": "web"})
	uid := r.awaitPod("web", "a pod", exists).UID
	is := func(want string) func() bool { return func() bool { return c.Status(t) == want } }

	r.replace(uid, "web")
	if !is("paused")() {
		t.Errorf("the container is %s", c.Status(t))
	}
	// An external resume is undone while the request stands.
	c.Runc(t, "resume")
	r.Reload()
	wait.Until(r.t, "the next pause", is("paused"))
	r.replace(uid)
	if !is("running")() {
		t.Errorf("the container is %s after the intercept", c.Status(t))
	}
	// An external pause is left alone.
	c.Pause(t)
	r.replace(uid, "web")
	r.replace(uid)
	if !is("paused")() {
		t.Errorf("externally paused container is %s, want paused", c.Status(t))
	}
	c.Resume(t)

	r.replace(uid, "web")
	records, err := os.ReadFile(filepath.Join(dir, "paused.yaml"))
	if err != nil {
		t.Fatal(err)
	}
	r.stop()
	if !is("running")() {
		t.Errorf("container is %s after Run returned, want running", c.Status(t))
	}
	// Simulate a crash that left a paused container and its record.
	c.Runc(t, "pause")
	if err := os.WriteFile(filepath.Join(dir, "paused.yaml"), records, 0o600); err != nil {
		t.Fatal(err)
	}
	r = startSource(t, d, dir)
	wait.Until(r.t, "container is resumed", is("running"))
	if n := gauge(t, r.registry, "trivet_node_containers_paused"); n != 0 {
		t.Errorf("%v containers are counted as paused", n)
	}
}

// The CRI plug-in gives up on a task that is paused when containerd starts, and the kubelet
// then replaces the container.
func TestPauseIsIndependentOfContainerd(t *testing.T) {
	t.Parallel()
	d := containerdtest.Start(t)
	r := startSource(t, d, t.TempDir())
	c, _ := runContainer(t, d, "web", map[string]string{"trivet/workload": "web"})
	uid := r.awaitPod("web", "a pod", exists).UID
	r.replace(uid, "web")
	if task, processes := c.TaskStatus(t), c.Status(t); task != "running" || processes != "paused" {
		t.Errorf("the task is %s and its processes are %s, want running and paused", task, processes)
	}

	d.Kill(t)
	r.replace(uid)
	if got := c.Status(t); got != "running" {
		t.Errorf("the container is %s after an intercept that ended without containerd", got)
	}
	r.replace(uid, "web")
	if got := c.Status(t); got != "paused" {
		t.Errorf("the container is %s during an intercept that began without containerd", got)
	}

	// A paused container can still be killed.
	d.Launch(t)
	c.Stop(t)
	r.awaitPod("web", "pod removal", isGone)
	r.replace(uid)
	if containerd.Thaw(r.dir) {
		t.Error("Thaw() = true after the container has ended")
	}
}

// listHelpers returns the processes in the container's cgroup other than the main one.
func listHelpers(t *testing.T, c *containerdtest.Container) (pids []int) {
	for _, hierarchy := range []string{"/sys/fs/cgroup/freezer", "/sys/fs/cgroup"} {
		list, err := os.ReadFile(hierarchy + c.Cgroup + "/cgroup.procs")
		if err != nil {
			continue
		}
		for field := range strings.FieldsSeq(string(list)) {
			if pid, _ := strconv.Atoi(field); pid > 0 && pid != c.PID {
				pids = append(pids, pid)
			}
		}
		return pids
	}
	t.Fatalf("cgroup %s is not mounted in a usual place", c.Cgroup)
	return nil
}

// An exec that is frozen while it starts blocks the shim for all containers of the pod.
func TestPauseLetsExecsStart(t *testing.T) {
	t.Parallel()
	d := containerdtest.Start(t)
	r := startSource(t, d, t.TempDir())
	c, _ := runContainer(t, d, "web", map[string]string{"trivet/workload": "web"})
	uid := r.awaitPod("web", "a pod", exists).UID
	for round := range 5 {
		started := make(chan error, 1)
		go func() {
			_, err := c.StartProcess(containerdtest.In(t, c.Namespace), fmt.Sprint("exec-", round))
			started <- err
		}()
		// Hold runc's helper in the container until the pause has begun.
		var helpers []int
		for len(started) == 0 && len(helpers) == 0 {
			helpers = listHelpers(t, c)
		}
		signal := func(sig syscall.Signal) {
			for _, pid := range helpers {
				_ = syscall.Kill(pid, sig) // it may have ended
			}
		}
		signal(syscall.SIGSTOP)
		paused := r.Replace(uid, []string{"web"})
		wait.Until(t, "the pause begins", func() bool {
			records, _ := os.ReadFile(filepath.Join(r.dir, "paused.yaml")) // missing at first
			return bytes.Contains(records, []byte(c.ID))
		})
		signal(syscall.SIGCONT)
		if err := errors.Join(<-started, <-paused); err != nil {
			t.Fatalf("round %d: %v", round, err)
		}
		r.replace(uid)
		wait.Until(t, "the process ends", func() bool { return len(listHelpers(t, c)) == 0 })
	}
}

func TestNodeFindsItsContainerd(t *testing.T) {
	t.Parallel()
	// Neither daemon has a usual socket or state directory.
	own, other := containerdtest.Start(t), containerdtest.Start(t)
	const uid = "node-pod"
	c := own.Run(t, containerdtest.Spec{Namespace: "k8s.io", ID: "node", Labels: map[string]string{"io.kubernetes.pod.uid": uid}})
	link := filepath.Join(t.TempDir(), "run")
	if err := os.Symlink(filepath.Dir(own.Address), link); err != nil {
		t.Fatal(err)
	}
	for _, tt := range []struct{ name, socket, wantErr string }{
		{"default", "", ""},
		{"absolute link", filepath.Join(link, filepath.Base(own.Address)), ""},
		{"another daemon", other.Address, "does not run the node's own pod"},
		{"no daemon", "/nonexistent/containerd.sock", "unreachable"},
	} {
		address, err := containerd.LocateFromContainer(c.PID, tt.socket)
		if err != nil || strings.Contains(address, link) {
			t.Fatalf("%s: LocateFromContainer() = %q, %v; want a path without links", tt.name, address, err)
		}
		var problem string
		source, err := containerd.Open(t.Context(), containerd.Config{
			Settings: containerd.Settings{Address: address, Namespaces: []string{"k8s.io"}}, OwnPod: uid,
			State:  func(err error) { problem = fmt.Sprint(err) },
			Logger: slog.New(slog.DiscardHandler), Registry: prometheus.NewRegistry(),
		})
		if err != nil {
			t.Fatal(err)
		}
		ended, cancel := context.WithCancel(t.Context())
		cancel()
		source.Run(ended)
		source.Close()
		if (problem == "") != (tt.wantErr == "") || !strings.Contains(problem, tt.wantErr) {
			t.Errorf("%s: problem = %q, want %q", tt.name, problem, tt.wantErr)
		}
	}
}

func TestPausesAreHandedOver(t *testing.T) {
	t.Parallel()
	d, dir := containerdtest.Start(t), t.TempDir()
	old := startSource(t, d, dir)
	kept, _ := runContainer(t, d, "kept", map[string]string{"trivet/workload": "kept"})
	ended, _ := runContainer(t, d, "ended", map[string]string{"trivet/workload": "ended"})
	uid := old.awaitPod("kept", "a pod", exists).UID
	old.replace(uid, "kept")
	old.replace(old.awaitPod("ended", "a pod", exists).UID, "ended")
	expect := func(want, when string) {
		t.Helper()
		if got := kept.Status(t); got != want {
			t.Fatalf("container is %s %s, want %s", got, when, want)
		}
	}
	old.Release()
	old.stop()
	activated := make(chan struct{})
	startSuccessor(t, d, dir, activated).stop()
	expect("paused", "after a released and an inactive Source have stopped")

	next := startSuccessor(t, d, dir, activated)
	close(activated)
	next.replace("another pod")
	expect("paused", "before its agent has claimed it")
	next.replace(uid, "kept")
	wait.Until(t, "the unclaimed container is resumed", func() bool { return ended.Status(t) == "running" })
	expect("paused", "after its agent has claimed it")

	// The supervisor thaws it while the process is slow. The Source may win the race to look.
	wait.Until(t, "the container is thawed", func() bool { return containerd.Thaw(dir) && kept.Status(t) == "running" })
	next.Reload()
	wait.Until(t, "the container is paused again", func() bool { return kept.Status(t) == "paused" })

	next.Release()
	if err := containerd.ResumeAll(dir, slog.New(slog.DiscardHandler)); err != nil {
		t.Fatal(err)
	}
	expect("running", "after ResumeAll")
	if containerd.Thaw(dir) {
		t.Error("Thaw() = true after ResumeAll")
	}
}

func TestMetricsAreDocumented(t *testing.T) {
	t.Parallel()
	r := startSource(t, containerdtest.Start(t), t.TempDir())
	families, err := r.registry.Gather()
	if err != nil {
		t.Fatal(err)
	}
	var out bytes.Buffer
	for _, f := range families {
		if _, err := expfmt.MetricFamilyToText(&out, f); err != nil {
			t.Fatal(err)
		}
	}
	exposed, err := metricdoc.Exposed(&out)
	if err != nil {
		t.Fatal(err)
	}
	documented, err := metricdoc.Documented("../../../docs/reference/metrics.md", metricdoc.Containers)
	if err != nil {
		t.Fatal(err)
	}
	for _, d := range metricdoc.Compare(documented, exposed) {
		t.Error(d)
	}
}

// gauge returns the value of a metric that has no labels.
func gauge(t *testing.T, reg *prometheus.Registry, name string) float64 {
	t.Helper()
	families, err := reg.Gather()
	if err != nil {
		t.Fatal(err)
	}
	for _, f := range families {
		if f.GetName() == name {
			return f.GetMetric()[0].GetGauge().GetValue()
		}
	}
	t.Fatalf("metric %s not found", name)
	return 0
}
