//go:build linux

package containerdtest

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/containerd/containerd/v2/client"
	"github.com/containerd/containerd/v2/pkg/namespaces"
	"github.com/containerd/errdefs"

	"trivet/internal/sys/fsutil"
	"trivet/internal/sys/spawn"
	"trivet/test/kit/netnstest"
)

const (
	// startTimeout bounds daemon startup, allowing for a loaded machine.
	startTimeout = 60 * time.Second
	// callTimeout bounds calls to the daemon.
	callTimeout  = 60 * time.Second
	pollInterval = 20 * time.Millisecond

	namePrefix = "trivet-ctrd-"
	configFile = "config.toml"
)

var reapOnce sync.Once

// Daemon is a containerd instance private to one test.
type Daemon struct {
	// Address is the path of the gRPC socket.
	Address string
	// Client stays open until the test ends, even across daemon restarts.
	Client *client.Client

	dir     string
	lock    io.Closer
	spawner *spawn.Spawner
	cmd     *exec.Cmd
	exited  chan struct{} // closed when cmd exits
}

// configTemplate confines a daemon to one directory.
const configTemplate = `version = 2
root = "%[1]s/root"
state = "%[1]s/state"
disabled_plugins = [
  "io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt", "io.containerd.tracing.processor.v1.otlp",
  "io.containerd.internal.v1.tracing", "io.containerd.snapshotter.v1.devmapper", "io.containerd.snapshotter.v1.btrfs",
  "io.containerd.snapshotter.v1.zfs", "io.containerd.snapshotter.v1.aufs",
]
[grpc]
address = "%[1]s/c.sock"
[ttrpc]
address = "%[1]s/c.sock.ttrpc"
`

// Require skips the test if this machine cannot run containers.
func Require(t testing.TB) {
	t.Helper()
	netnstest.Require(t)
	for _, tool := range []string{"containerd", "runc"} {
		if _, err := lookPath(tool); err != nil {
			t.Skipf("%s is not installed (Debian package %[1]s)", tool)
		}
	}
}

// lookPath is like exec.LookPath but also searches /usr/sbin.
func lookPath(tool string) (string, error) {
	path, err := exec.LookPath(tool)
	if err != nil {
		return exec.LookPath(filepath.Join("/usr/sbin", tool))
	}
	return path, nil
}

// Start starts a daemon. The daemon and its containers are removed when the test
// ends.
func Start(t testing.TB) *Daemon {
	t.Helper()
	Require(t)
	reapOnce.Do(func() { reap(t) })
	// t.TempDir can exceed the length limit for socket paths.
	dir, err := os.MkdirTemp("", namePrefix)
	if err != nil {
		t.Fatal(err)
	}
	d, err := open(dir)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := d.remove(); err != nil {
			t.Errorf("remove containerd and its containers: %v", err)
		}
	})
	if err := os.WriteFile(filepath.Join(dir, configFile), fmt.Appendf(nil, configTemplate, dir), 0o600); err != nil {
		t.Fatal(err)
	}
	d.Launch(t)
	return d
}

// open returns a Daemon for dir without starting it. It locks dir until remove is
// called.
func open(dir string) (*Daemon, error) {
	lock, err := fsutil.TryLock(filepath.Join(dir, "lock"))
	if err != nil {
		return nil, err
	}
	d := &Daemon{Address: filepath.Join(dir, "c.sock"), dir: dir, lock: lock, spawner: spawn.New()}
	d.Client, err = client.New(d.Address)
	if err != nil {
		lock.Close()
		return nil, err
	}
	return d, nil
}

// reap cleans up after killed test processes, whose containers outlive their
// daemon.
func reap(t testing.TB) {
	// The state directory is created after the lock is taken, so this cannot match a
	// daemon that is not yet locked.
	leftovers, err := filepath.Glob(filepath.Join(os.TempDir(), namePrefix+"*", "state"))
	if err != nil {
		t.Fatal(err)
	}
	for _, state := range leftovers {
		dir := filepath.Dir(state)
		d, err := open(dir)
		if err != nil {
			continue // locked by a running test
		}
		t.Logf("removing %s, left by a killed test", dir)
		if err := d.remove(); err != nil {
			t.Logf("remove %s: %v", dir, err)
		}
	}
}

// Launch restarts the daemon after Kill and waits until it is ready.
func (d *Daemon) Launch(t testing.TB) {
	t.Helper()
	if err := d.launch(t.Context()); err != nil {
		t.Fatal(err)
	}
}

func (d *Daemon) launch(ctx context.Context) error {
	path, err := lookPath("containerd")
	if err != nil {
		return err
	}
	log, err := os.OpenFile(filepath.Join(d.dir, "log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	cmd := exec.Command(path, "--config", filepath.Join(d.dir, configFile))
	cmd.Stdout, cmd.Stderr = log, log
	// runc may be installed outside the user's PATH.
	cmd.Env = append(os.Environ(), "PATH="+os.Getenv("PATH")+":/usr/sbin:/sbin")
	if err := d.spawner.Start(cmd, nil, syscall.SIGTERM); err != nil {
		return fmt.Errorf("start containerd: %w", err)
	}
	exited := make(chan struct{})
	d.cmd, d.exited = cmd, exited
	go func() {
		defer close(exited)
		_ = cmd.Wait() // failures appear in the log
	}()
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	for {
		_, err := d.Client.Version(ctx)
		if err == nil {
			return nil
		}
		select {
		case <-time.After(pollInterval):
		case <-ctx.Done():
			return fmt.Errorf("wait for containerd: %w", err)
		case <-exited:
			output, _ := os.ReadFile(log.Name())
			return fmt.Errorf("containerd exited:\n%s", output)
		}
	}
}

// running reports whether the daemon has started and not exited.
func (d *Daemon) running() bool {
	select {
	case <-d.exited:
		return false
	default:
		return d.cmd != nil
	}
}

// Kill kills the daemon. Its containers keep running.
func (d *Daemon) Kill(t testing.TB) {
	t.Helper()
	d.Signal(t, syscall.SIGKILL)
	<-d.exited
}

// Signal sends sig to the daemon. Use SIGSTOP to make it unresponsive.
func (d *Daemon) Signal(t testing.TB, sig syscall.Signal) {
	t.Helper()
	if err := d.cmd.Process.Signal(sig); err != nil && !errors.Is(err, os.ErrProcessDone) {
		t.Fatalf("signal containerd: %v", err)
	}
}

// In returns a context for calls in a containerd namespace. It is canceled after a
// minute or when the test ends.
func In(t testing.TB, namespace string) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), callTimeout)
	t.Cleanup(cancel)
	return namespaces.WithNamespace(ctx, namespace)
}

// remove deletes all containers, stops the daemon and removes its directory.
func (d *Daemon) remove() error {
	var errs []error
	if _, err := os.Stat(filepath.Join(d.dir, "state")); err == nil && !d.running() {
		// Removing containers requires a running daemon.
		errs = append(errs, d.launch(context.Background()))
	}
	if d.running() {
		_ = d.cmd.Process.Signal(syscall.SIGCONT) // a test may have stopped it
		errs = append(errs, d.removeContainers(), d.cmd.Process.Signal(syscall.SIGTERM))
		<-d.exited
	}
	d.spawner.Close()
	return errors.Join(append(errs, d.Client.Close(), os.RemoveAll(d.dir), d.lock.Close())...)
}

// removeContainers removes the containers in all namespaces.
func (d *Daemon) removeContainers() error {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	all, err := d.Client.NamespaceService().List(ctx)
	if err != nil {
		return err
	}
	var errs []error
	for _, ns := range all {
		ctx := namespaces.WithNamespace(ctx, ns)
		containers, err := d.Client.Containers(ctx)
		errs = append(errs, err)
		for _, c := range containers {
			errs = append(errs, removeContainer(ctx, c))
		}
	}
	return errors.Join(errs...)
}

// removeContainer stops and deletes c, whatever its state.
func removeContainer(ctx context.Context, c client.Container) error {
	err := deleteTask(ctx, c)
	if err != nil {
		return err
	}
	if err := c.Delete(ctx, client.WithSnapshotCleanup); err != nil && !errdefs.IsNotFound(err) {
		return fmt.Errorf("delete container %s: %w", c.ID(), err)
	}
	return nil
}

func deleteTask(ctx context.Context, c client.Container) error {
	task, err := c.Task(ctx, nil)
	if errdefs.IsNotFound(err) {
		return nil
	}
	if err != nil {
		return err
	}
	if _, err := task.Delete(ctx, client.WithProcessKill); err != nil && !errdefs.IsNotFound(err) {
		return fmt.Errorf("delete task %s: %w", c.ID(), err)
	}
	return nil
}
