package containerd_test

import (
	"bytes"
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/expfmt"
	"go.uber.org/goleak"

	"trivet/internal/netns/netnstest"
	"trivet/node/workload"
	"trivet/node/workload/containerd"
	"trivet/test/containerdtest"
	"trivet/test/metricdoc"
	"trivet/test/wait"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// limit bounds every wait of a test.
const limit = 60 * time.Second

// rig is a Source of a daemon of its own.
type rig struct {
	*containerd.Source
	t        *testing.T
	daemon   *containerdtest.Daemon
	dir      string
	registry *prometheus.Registry
	stop     func()

	mu      sync.Mutex
	trouble error // guarded by mu
}

func start(t *testing.T, d *containerdtest.Daemon, dir string) *rig {
	t.Helper()
	r := &rig{t: t, daemon: d, dir: dir, registry: prometheus.NewRegistry()}
	cfg := containerd.Config{
		Settings: containerd.Settings{Address: d.Address, Namespaces: []string{"default", "k8s.io"}}, Node: "node-a", Dir: dir,
		State: func(err error) {
			r.mu.Lock()
			defer r.mu.Unlock()
			r.trouble = err
		},
		Timeout: 2 * time.Second, Logger: slog.New(slog.NewTextHandler(t.Output(), nil)), Registry: r.registry,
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
	}()
	r.stop = func() { cancel(); <-ended }
	t.Cleanup(r.stop)
	return r
}

// await waits until the only pod of a workload is as wanted; nil stands for none.
func (r *rig) await(name, what string, wanted func(*workload.Pod) bool) *workload.Pod {
	r.t.Helper()
	end := time.After(limit)
	for {
		set, changed := r.Get()
		var pod *workload.Pod
		for _, w := range set.Workloads {
			if w.Name == name {
				pod = w.Pods[0]
			}
		}
		if wanted(pod) {
			return pod
		}
		select {
		case <-changed:
		case <-end:
			r.t.Fatalf("waited in vain for %s, the pod is %+v", what, pod)
		}
	}
}

func isThere(p *workload.Pod) bool { return p != nil }
func isGone(p *workload.Pod) bool  { return p == nil }

// run starts a container that others can reach.
func run(t *testing.T, d *containerdtest.Daemon, id string, labels map[string]string) (*containerdtest.Container, netnstest.End) {
	t.Helper()
	c := d.Run(t, containerdtest.Spec{ID: id, Labels: labels, Mounts: map[string]string{"/data": t.TempDir()}})
	_, end := netnstest.Connect(t, netnstest.New(t), c.Net(t))
	return c, end
}

func TestContainersAreFollowed(t *testing.T) {
	t.Parallel()
	d := containerdtest.Start(t)
	r := start(t, d, t.TempDir())
	labels := map[string]string{"trivet/workload": "web", "trivet/port.http": "8080/TCP"}
	c, end := run(t, d, "web-0", labels)
	pod := r.await("web", "a pod", isThere)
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
	r.await("web", "two containers", func(p *workload.Pod) bool { return p != nil && len(p.Containers) == 2 })
	side.Remove(t)
	r.await("web", "one container", func(p *workload.Pod) bool { return p != nil && len(p.Containers) == 1 })

	// The same pod in another network namespace.
	c.Stop(t)
	r.await("web", "the end of the pod", isGone)
	c.Start(t)
	_, end = netnstest.Connect(t, netnstest.New(t), c.Net(t))
	again := r.await("web", "the pod's return", isThere)
	if again.UID != pod.UID || again.Net.ID == pod.Net.ID || again.IP != end.V4 || again.Equal(pod) {
		t.Errorf("pod is %+v, was %+v", again, pod)
	}

	host := d.Run(t, containerdtest.Spec{ID: "host", Labels: map[string]string{"trivet/workload": "host"}, HostNetwork: true, Port: 48080})
	if p := r.await("host", "the pod in the host's network", isThere); !p.Net.Host || !strings.Contains(p.Refusal, "containerd.hostNetwork") {
		t.Errorf("pod is %+v", p)
	}
	host.Remove(t)
	r.await("host", "its end", isGone)
}

func TestDaemonThatIsAway(t *testing.T) {
	t.Parallel()
	d := containerdtest.Start(t)
	dir := t.TempDir()
	r := start(t, d, dir)
	stays, _ := run(t, d, "stays", map[string]string{"trivet/workload": "stays"})
	leaves, _ := run(t, d, "leaves", map[string]string{"trivet/workload": "leaves"})
	before := r.await("stays", "a pod", isThere)
	r.await("leaves", "another pod", isThere)
	away := func() bool {
		r.mu.Lock()
		defer r.mu.Unlock()
		return r.trouble != nil
	}

	d.Kill(t)
	wait.Until(r.t, "news of the daemon", away)
	if err := syscall.Kill(leaves.PID, syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	r.await("leaves", "the end of a pod that nobody tells of", isGone)
	if now := r.await("stays", "the other pod", isThere); !now.Equal(before) {
		t.Errorf("pod is %+v, was %+v", now, before)
	}
	// A start without the daemon knows what the last one knew.
	r.stop()
	r = start(t, d, dir)
	if now := r.await("stays", "the pod after a start", isThere); !now.Equal(before) {
		t.Errorf("pod is %+v, was %+v", now, before)
	}

	d.Launch(t)
	wait.Until(r.t, "the daemon's return", func() bool { return !away() })
	run(t, d, "new", map[string]string{"trivet/workload": "new"})
	r.await("new", "a new pod", isThere)

	d.Signal(t, syscall.SIGSTOP)
	r.Reload()
	wait.Until(r.t, "news of a daemon that hangs", away)
	r.await("stays", "the pod meanwhile", isThere)
	d.Signal(t, syscall.SIGCONT)
	wait.Until(r.t, "the daemon's return", func() bool { return !away() })
	stays.Stop(t)
	r.await("stays", "the end of the pod", isGone)
}

// replace asks and waits for the answer.
func (r *rig) replace(uid string, containers ...string) {
	r.t.Helper()
	select {
	case err := <-r.Replace(uid, containers):
		if err != nil {
			r.t.Fatalf("replace %v: %v", containers, err)
		}
	case <-time.After(limit):
		r.t.Fatalf("nobody answers whether %v are replaced", containers)
	}
}

func TestReplacedAppsArePaused(t *testing.T) {
	t.Parallel()
	d := containerdtest.Start(t)
	dir := t.TempDir()
	r := start(t, d, dir)
	c, _ := run(t, d, "web", map[string]string{"trivet/workload": "web"})
	uid := r.await("web", "a pod", isThere).UID
	is := func(want string) func() bool { return func() bool { return c.Status(t) == want } }

	r.replace(uid, "web")
	if !is("paused")() {
		t.Errorf("the container is %s", c.Status(t))
	}
	// What others do is undone, for as long as the wish holds.
	c.Resume(t)
	wait.Until(r.t, "the next pause", is("paused"))
	r.replace(uid)
	if !is("running")() {
		t.Errorf("the container is %s after the intercept", c.Status(t))
	}
	// What others have paused stays so.
	c.Pause(t)
	r.replace(uid, "web")
	r.replace(uid)
	if !is("paused")() {
		t.Errorf("the container is %s, and was paused by somebody else", c.Status(t))
	}
	c.Resume(t)

	r.replace(uid, "web")
	notes, err := os.ReadFile(filepath.Join(dir, "paused.yaml"))
	if err != nil {
		t.Fatal(err)
	}
	r.stop()
	if !is("running")() {
		t.Errorf("the container is %s after the end of the source", c.Status(t))
	}
	// A source that died left a paused container and its notes.
	c.Pause(t)
	if err := os.WriteFile(filepath.Join(dir, "paused.yaml"), notes, 0o600); err != nil {
		t.Fatal(err)
	}
	r = start(t, d, dir)
	wait.Until(r.t, "the container to go on", is("running"))
	if n := gauge(t, r.registry, "trivet_node_containers_paused"); n != 0 {
		t.Errorf("%v containers are counted as paused", n)
	}
}

func TestMetricsAreInTheCatalogue(t *testing.T) {
	t.Parallel()
	r := start(t, containerdtest.Start(t), t.TempDir())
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
	documented, err := metricdoc.Documented("../../../docs/metrics.md", metricdoc.Containers)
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
	t.Fatalf("there is no metric %s", name)
	return 0
}
