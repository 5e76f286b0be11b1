//go:build linux

package containerdtest

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"sync"
	"testing"

	"github.com/containerd/containerd/api/types/runc/options"
	"github.com/containerd/containerd/v2/client"
	"github.com/containerd/containerd/v2/pkg/cio"
	"github.com/containerd/containerd/v2/pkg/oci"
	"github.com/containerd/errdefs"
	"github.com/containerd/typeurl/v2"
	"github.com/opencontainers/runtime-spec/specs-go"

	"trivet/test/kit/netnstest"
)

const (
	// greeterImage is the image of all test containers.
	greeterImage = "registry.test/greeter:1"
	// snapshotter works on every file system.
	snapshotter = "native"
	defaultPort = 8080
)

// Spec describes a container.
type Spec struct {
	// Namespace is the containerd namespace. Empty means "default".
	Namespace string
	ID        string
	Labels    map[string]string
	// Extensions are stored with the container, like CRI metadata.
	Extensions map[string]typeurl.Any
	// Env holds additional environment variables. GREETING defaults to the container
	// ID.
	Env []string
	// Mounts maps container paths to host directories, which are mounted read-only.
	Mounts map[string]string
	// Port is where the greeter listens; 0 means 8080.
	Port uint16
	// Net is the path of a network namespace to join; empty creates a new one.
	// HostNetwork joins the test's namespace instead.
	Net         string
	HostNetwork bool
	// Options make further changes to the runtime spec.
	Options []oci.SpecOpts
}

// Container is a container created by [Daemon.Run].
type Container struct {
	Spec
	// PID is the host PID of the container's process.
	PID int
	// Cgroup is the path of its cgroup in each hierarchy.
	Cgroup string

	container client.Container
	task      client.Task
	runcRoot  string
}

// greeter returns the greeter binary, which is built once per test process.
var greeter = sync.OnceValues(func() ([]byte, error) {
	dir, err := os.MkdirTemp("", "trivet-greeter-")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(dir)
	path := filepath.Join(dir, "greeter")
	cmd := exec.Command("go", "build", "-ldflags", "-s -w", "-o", path, "trivet/test/kit/containerdtest/greeter")
	cmd.Env = append(os.Environ(), "CGO_ENABLED=0") // there is no libc in the image
	if out, err := cmd.CombinedOutput(); err != nil {
		return nil, fmt.Errorf("build the greeter: %w\n%s", err, out)
	}
	return os.ReadFile(path)
})

// Greeter returns the image that test containers run.
func Greeter(t testing.TB) Image {
	t.Helper()
	program, err := greeter()
	if err != nil {
		t.Fatal(err)
	}
	return Image{Name: greeterImage, Files: map[string][]byte{"greeter": program}, Entrypoint: []string{"/greeter"}}
}

// image returns the greeter image, importing and unpacking it if necessary.
func (d *Daemon) image(t testing.TB, namespace string) client.Image {
	t.Helper()
	ctx := In(t, namespace)
	if i, err := d.Client.GetImage(ctx, greeterImage); err == nil {
		if err := i.Unpack(ctx, snapshotter); err != nil { // no-op if already unpacked
			t.Fatalf("unpack the greeter: %v", err)
		}
		return i
	} else if !errdefs.IsNotFound(err) {
		t.Fatal(err)
	}
	archive := Tar(t, Greeter(t).Docker(t)...)
	imported, err := d.Client.Import(ctx, bytes.NewReader(archive))
	if err != nil {
		t.Fatalf("import the greeter: %v", err)
	}
	i := client.NewImage(d.Client, imported[0])
	if err := i.Unpack(ctx, snapshotter); err != nil {
		t.Fatalf("unpack the greeter: %v", err)
	}
	return i
}

// Run starts a container that is removed when the test ends.
func (d *Daemon) Run(t testing.TB, s Spec) *Container {
	t.Helper()
	s.Namespace, s.Port = cmp.Or(s.Namespace, "default"), cmp.Or(s.Port, defaultPort)
	image := d.image(t, s.Namespace)
	env := append([]string{"GREETING=" + s.ID, "PORT=" + strconv.Itoa(int(s.Port))}, s.Env...)
	// By default, runc state and cgroups are shared between daemons.
	group := "/" + filepath.Base(d.dir) + "-" + s.ID
	runc := &options.Options{Root: filepath.Join(d.dir, "runc")}
	opts := []oci.SpecOpts{oci.WithImageConfig(image), oci.WithEnv(env), oci.WithCgroup(group)}
	switch {
	case s.HostNetwork:
		opts = append(opts, oci.WithHostNamespace(specs.NetworkNamespace))
	case s.Net != "":
		opts = append(opts, oci.WithLinuxNamespace(specs.LinuxNamespace{Type: specs.NetworkNamespace, Path: s.Net}))
	}
	for to, from := range s.Mounts {
		opts = append(opts, oci.WithMounts([]specs.Mount{{Type: "bind", Source: from, Destination: to, Options: []string{"rbind", "ro"}}}))
	}
	opts = append(opts, s.Options...)
	all := []client.NewContainerOpts{
		client.WithImage(image), client.WithSnapshotter(snapshotter), client.WithNewSnapshot(s.ID, image),
		client.WithRuntime("io.containerd.runc.v2", runc), client.WithContainerLabels(s.Labels), client.WithNewSpec(opts...),
	}
	for name, value := range s.Extensions {
		all = append(all, client.WithContainerExtension(name, value))
	}
	container, err := d.Client.NewContainer(In(t, s.Namespace), s.ID, all...)
	if err != nil {
		t.Fatalf("create container %s: %v", s.ID, err)
	}
	c := &Container{Spec: s, Cgroup: group, container: container, runcRoot: filepath.Join(runc.Root, s.Namespace)}
	c.Start(t)
	return c
}

// Start starts a stopped container. It gets a new process and, unless it joins one,
// a new network namespace.
func (c *Container) Start(t testing.TB) {
	t.Helper()
	ctx := In(t, c.Namespace)
	task, err := c.container.NewTask(ctx, cio.NullIO)
	if err != nil {
		t.Fatalf("create task for container %s: %v", c.ID, err)
	}
	if err := task.Start(ctx); err != nil {
		t.Fatalf("start container %s: %v", c.ID, err)
	}
	c.task, c.PID = task, int(task.Pid())
}

// ExitAtOnce is an entry for Spec.Env that makes the greeter fail as soon as it starts.
const ExitAtOnce = "PORT=-1"

// StartProcess starts a short process in the container under a new name.
func (c *Container) StartProcess(ctx context.Context, name string) (client.Process, error) {
	p, err := c.task.Exec(ctx, name, &specs.Process{Args: []string{"/greeter"}, Env: []string{ExitAtOnce}, Cwd: "/"}, cio.NullIO)
	if err != nil {
		return nil, err
	}
	return p, p.Start(ctx)
}

// Exec runs a short process in the container and returns its PID after it has ended.
func (c *Container) Exec(t testing.TB) int {
	t.Helper()
	ctx := In(t, c.Namespace)
	p, err := c.StartProcess(ctx, "exec")
	if err == nil {
		_, err = p.Delete(ctx, client.WithProcessKill)
	}
	if err != nil {
		t.Fatalf("exec in container %s: %v", c.ID, err)
	}
	return int(p.Pid())
}

// Stop kills and deletes the container's task but keeps the container.
func (c *Container) Stop(t testing.TB) {
	t.Helper()
	if err := deleteTask(In(t, c.Namespace), c.container); err != nil {
		t.Fatal(err)
	}
}

// Remove stops and deletes the container.
func (c *Container) Remove(t testing.TB) {
	t.Helper()
	if err := removeContainer(In(t, c.Namespace), c.container); err != nil {
		t.Fatal(err)
	}
}

// Status returns the state of the container's processes, such as "running", "paused" or
// "stopped". It asks runc, which also notices a pause that containerd did not make.
func (c *Container) Status(t testing.TB) string {
	t.Helper()
	var state struct{ Status string }
	if err := json.Unmarshal(c.Runc(t, "state"), &state); err != nil {
		t.Fatalf("status of container %s: %v", c.ID, err)
	}
	return state.Status
}

// TaskStatus is like Status, but returns what containerd believes.
func (c *Container) TaskStatus(t testing.TB) string {
	t.Helper()
	s, err := c.task.Status(In(t, c.Namespace))
	if err != nil {
		t.Fatalf("status of container %s: %v", c.ID, err)
	}
	return string(s.Status)
}

// Runc applies a command of runc, such as "pause", to the container and returns its output.
func (c *Container) Runc(t testing.TB, command string) []byte {
	t.Helper()
	path, err := lookPath("runc")
	if err != nil {
		t.Fatal(err)
	}
	out, err := exec.CommandContext(t.Context(), path, "--root", c.runcRoot, command, c.ID).Output()
	if err != nil {
		t.Fatalf("runc %s %s: %v", command, c.ID, err)
	}
	return out
}

// Pause freezes the container's processes.
func (c *Container) Pause(t testing.TB) {
	t.Helper()
	if err := c.task.Pause(In(t, c.Namespace)); err != nil {
		t.Fatalf("pause container %s: %v", c.ID, err)
	}
}

// Resume thaws a paused container.
func (c *Container) Resume(t testing.TB) {
	t.Helper()
	if err := c.task.Resume(In(t, c.Namespace)); err != nil {
		t.Fatalf("resume container %s: %v", c.ID, err)
	}
}

// NetPath returns the path of the container's network namespace. It is valid while
// the process runs.
func (c *Container) NetPath() string { return fmt.Sprintf("/proc/%d/ns/net", c.PID) }

// Net returns the container's network namespace. It is held until the test ends.
func (c *Container) Net(t testing.TB) *netnstest.Namespace {
	t.Helper()
	return netnstest.Open(t, c.NetPath())
}
