//go:build e2e

package pods

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"trivet/internal/sys/netns"
	"trivet/node/observe/pods/tasks"
	"trivet/node/workload/containerd"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/rowset"
	"trivet/test/kit/containerdtest"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

var testColumns = rowset.Columns{
	{Name: rowset.ColumnTime, Type: rowset.Time}, {Name: "pid", Type: rowset.Uint, Role: rowset.RolePID},
}

func openLookup(t testing.TB, cfg Config) *Lookup {
	t.Helper()
	needs.Root(t)
	if _, err := os.Stat("/sys/kernel/btf/vmlinux"); err != nil {
		t.Skip("the kernel has no BTF")
	}
	l := New(cfg).open(testColumns, readLag)
	if l.err != nil {
		t.Fatal(l.err)
	}
	t.Cleanup(l.Close)
	return l
}

// findGlobalPID returns the ID by which the kernel knows a local process.
func findGlobalPID(l *Lookup, pid int) uint32 {
	global := uint32(pid)
	w := l.watcher.Load()
	if tasks.Nested() {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.drainLocked()
		for tid, t := range w.index.tasks {
			if int(t.process.localPID) == pid {
				global = tid
			}
		}
	}
	return global
}

// makeRow returns the row that a module would report for a local process.
func makeRow(l *Lookup, pid int) rowset.Block {
	global := findGlobalPID(l, pid)
	data := rowset.AppendNumber(nil, uint64(time.Now().UnixNano()))
	return rowset.Block{Columns: testColumns, Len: 1, Data: rowset.AppendNumber(data, uint64(global))}
}

// checkNames compares the names of a process with "NAMESPACE/POD/CONTAINER/WORKLOAD".
func checkNames(l *Lookup, pid int, want string) error {
	b := l.Annotate(makeRow(l, pid))
	var names []string
	for row := range b.Rows() {
		for _, v := range row[len(testColumns):] {
			names = append(names, string(v.Bytes))
		}
	}
	if got := strings.Join(names, "/"); got != want {
		return fmt.Errorf("names of process %d = %s, want %s; warnings: %q", pid, got, want, l.Warnings())
	}
	return b.Validate()
}

func expectNames(t testing.TB, l *Lookup, pid int, want string) {
	t.Helper()
	if err := checkNames(l, pid, want); err != nil {
		t.Error(err)
	}
}

func awaitNames(t *testing.T, l *Lookup, pid int, want string) {
	t.Helper()
	wait.For(t, wait.Timeout, "the process is named", func() error { return checkNames(l, pid, want) })
}

func awaitWarning(t *testing.T, l *Lookup, text string, want bool) {
	t.Helper()
	wait.Until(t, fmt.Sprintf("the presence of the warning %q is %t", text, want), func() bool {
		return strings.Contains(strings.Join(l.Warnings(), "\n"), text) == want
	})
}

func startRuntime(t *testing.T) (*containerdtest.Daemon, Config) {
	d := containerdtest.Start(t)
	settings := &containerd.Settings{Address: d.Address}
	settings.SetDefaults()
	return d, Config{Containerd: settings}
}

func makePodSpec(name string) containerdtest.Spec {
	return containerdtest.Spec{ID: name, Labels: map[string]string{
		"io.kubernetes.pod.namespace": "shop", "io.kubernetes.pod.name": name, "io.kubernetes.pod.uid": "uid-" + name,
		"io.kubernetes.container.name": "app", containerd.LabelNamespace: "forged", containerd.LabelWorkload: "forged",
	}}
}

func TestContainers(t *testing.T) {
	t.Parallel()
	d, cfg := startRuntime(t)
	cfg.ListOwners = func(context.Context) ([]*nodev1.PodOwner, error) {
		return []*nodev1.PodOwner{
			{Namespace: "shop", Name: "web-1", Uid: "uid-web-1", Workload: "web", Routes: "/users/{name}"},
			{Namespace: "other", Name: "web-1", Uid: "uid-web-1", Workload: "forged", Routes: "/{forged}"},
		}, nil
	}
	web := d.Run(t, makePodSpec("web-1"))
	l := openLookup(t, cfg)
	expectNames(t, l, web.PID, "shop/web-1/app/web")
	expectNames(t, l, web.Exec(t), "shop/web-1/app/web")
	for pid, want := range map[int]string{web.PID: "/users/{name}", os.Getpid(): ""} {
		if got := l.FindRoutes(0, findGlobalPID(l, pid)); got != want {
			t.Errorf("the routes of process %d = %q, want %q", pid, got, want)
		}
	}
	web.Stop(t)
	web.Start(t)
	expectNames(t, l, web.PID, "shop/web-1/app/web")

	// These containers have the same ID and cgroup path, and are gone before their rows arrive.
	want := map[int]string{}
	for _, name := range []string{"one", "two"} {
		c := d.Run(t, containerdtest.Spec{
			ID: "job", HostNetwork: true, Env: []string{containerdtest.ExitAtOnce}, Labels: map[string]string{containerd.LabelWorkload: name},
		})
		c.Remove(t)
		want[c.PID] = "default/job/" + name + "/" + name
	}
	for pid, names := range want {
		expectNames(t, l, pid, names)
	}
	expectNames(t, l, d.Run(t, containerdtest.Spec{ID: "plain"}).PID, "//plain/")
	expectNames(t, l, os.Getpid(), "///")
	if got := l.Warnings(); got != nil {
		t.Errorf("Warnings() = %q, want none", got)
	}
}

func TestNetworkNamespaceLeadsToPod(t *testing.T) {
	t.Parallel()
	d, cfg := startRuntime(t)
	columns := rowset.Columns{testColumns[0], {Name: NetworkColumn, Type: rowset.Uint}}
	l := New(cfg).open(columns, readLag)
	defer l.Close()
	sharing := makePodSpec("agent")
	sharing.HostNetwork = true
	for path, want := range map[string]string{d.Run(t, makePodSpec("web-1")).NetPath(): "shop/web-1/", d.Run(t, sharing).NetPath(): "//"} {
		id, err := netns.Identify(path)
		if err != nil {
			t.Fatal(err)
		}
		data := rowset.AppendNumber(rowset.AppendNumber(nil, uint64(time.Now().UnixNano())), id.Ino)
		for row := range l.Annotate(rowset.Block{Columns: columns, Len: 1, Data: data}).Rows() {
			if got := fmt.Sprintf("%s/%s/%s", row[2].Bytes, row[3].Bytes, row[4].Bytes); got != want {
				t.Errorf("names of %s = %s, want %s", id, got, want)
			}
		}
	}
}

func TestFailingSources(t *testing.T) {
	t.Parallel()
	d, cfg := startRuntime(t)
	var managerUp atomic.Bool
	cfg.ListOwners = func(context.Context) ([]*nodev1.PodOwner, error) {
		if !managerUp.Load() {
			return nil, errors.New("no server answers")
		}
		return []*nodev1.PodOwner{{Namespace: "shop", Name: "web-1", Uid: "uid-web-1", Workload: "web"}}, nil
	}
	web := d.Run(t, makePodSpec("web-1"))
	d.Signal(t, syscall.SIGSTOP)
	l := openLookup(t, cfg)
	for range 1000 { // only the first row waits
		expectNames(t, l, web.PID, "///")
	}
	awaitWarning(t, l, "containerd", true)
	awaitWarning(t, l, "container is unknown: 1000", true)

	d.Signal(t, syscall.SIGCONT)
	awaitNames(t, l, web.PID, "shop/web-1/app/")
	awaitWarning(t, l, "no server answers", true)
	awaitWarning(t, l, "workload is unknown", true)
	managerUp.Store(true)
	awaitNames(t, l, web.PID, "shop/web-1/app/web")
	awaitWarning(t, l, "cannot", false)

	d.Kill(t)
	expectNames(t, l, web.PID, "shop/web-1/app/web")
}

// writeWorkloads makes the test process a container of the named workload.
func writeWorkloads(t testing.TB, file, name string) {
	const format = `workloads: [{namespace: shop, name: %s, pods: [{name: p, ip: 10.0.0.1, hostNetwork: true, containers: [{name: c, pid: %d}]}]}]`
	if err := os.WriteFile(file, fmt.Appendf(nil, format, name, os.Getpid()), 0o600); err != nil {
		t.Fatal(err)
	}
}

func openStatic(t testing.TB) *Lookup {
	file := filepath.Join(t.TempDir(), "workloads.yaml")
	writeWorkloads(t, file, "web")
	return openLookup(t, Config{WorkloadsFile: file})
}

func TestStaticWorkload(t *testing.T) {
	t.Parallel()
	l := openStatic(t)
	out, err := exec.Command("sh", "-c", "true & printf $!").Output()
	if err != nil {
		t.Fatal(err)
	}
	orphan, _ := strconv.Atoi(string(out))
	expectNames(t, l, orphan, "shop/p/c/web")
	expectNames(t, l, os.Getppid(), "///")
	writeWorkloads(t, l.resolver.cfg.WorkloadsFile, "renamed")
	awaitNames(t, l, os.Getpid(), "shop/p/c/renamed")
}

func TestLostEvents(t *testing.T) {
	t.Parallel()
	l := openStatic(t)
	w, short, long := l.watcher.Load(), exec.Command("true"), exec.CommandContext(t.Context(), "sleep", "1000")
	w.mu.Lock()
	err := errors.Join(short.Run(), long.Start())
	_, drainErr := w.tracker.Drain(func(tasks.Event) {})
	w.trackerErr = errors.New("events were lost")
	w.mu.Unlock()
	if err := errors.Join(err, drainErr); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = long.Wait() })
	expectNames(t, l, long.Process.Pid, "shop/p/c/web")
	expectNames(t, l, short.Process.Pid, "///")
	awaitWarning(t, l, "cannot", false)
}

// TestPIDNamespace runs itself in a new PID namespace, where /proc still shows the outer IDs.
func TestPIDNamespace(t *testing.T) {
	t.Parallel()
	l := openStatic(t)
	outside, err := strconv.Atoi(os.Getenv("OUTSIDE_PID"))
	if err != nil {
		if tasks.Nested() {
			t.Skip("needs the initial PID namespace")
		}
		cmd := exec.Command(os.Args[0], "-test.run=^TestPIDNamespace$")
		cmd.Env = append(os.Environ(), fmt.Sprint("OUTSIDE_PID=", os.Getpid()))
		cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWPID}
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Errorf("%v\n%s", err, out)
		}
		return
	}
	link, _ := os.Readlink("/proc/self")
	self, _ := strconv.Atoi(link)
	for pid, want := range map[int]int{self: 1, outside: 0} {
		if got, ok := l.resolver.LocalPID(uint32(pid)); got != want || ok != (want != 0) {
			t.Errorf("LocalPID(%d) = %d, %t; want %d", pid, got, ok, want)
		}
	}
	expectNames(t, l, 1, "shop/p/c/web")
	expectNames(t, l, outside, "") // no row
	awaitWarning(t, l, "unknown", false)
}

func BenchmarkAnnotate(b *testing.B) {
	l := openStatic(b)
	block := makeRow(l, os.Getpid())
	block.Len, block.Data = 1000, slices.Repeat(block.Data, 1000)
	b.ReportAllocs()
	for b.Loop() {
		l.Annotate(block)
	}
	b.ReportMetric(float64(b.Elapsed())/float64(b.N*block.Len), "ns/row")
}
