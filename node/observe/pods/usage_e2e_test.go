//go:build e2e

package pods

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os/exec"
	"slices"
	"testing"

	"github.com/containerd/containerd/v2/pkg/oci"
	"github.com/opencontainers/runtime-spec/specs-go"
	"golang.org/x/sys/unix"

	"trivet/node/observe/pods/tasks"
	"trivet/test/kit/wait"
)

// TestUsageOfNewContainer expects a row from the first reading after each start. The processes
// with which the runtime starts a container may still be listed then, although they have exited.
func TestUsageOfNewContainer(t *testing.T) {
	t.Parallel()
	d, cfg := startRuntime(t)
	l := openLookup(t, cfg)
	r := usageRecorder{columns: UsageColumns(true), listed: tasks.Now()}
	spec := makePodSpec("web-1")
	spec.Options = []oci.SpecOpts{oci.WithCPUCFS(25000, 100000), oci.WithMemoryLimit(64 << 20)}
	spec.Options = append(spec.Options, oci.WithMounts([]specs.Mount{
		{Destination: "/data", Type: "tmpfs", Source: "tmpfs", Options: []string{"size=64k", "nr_inodes=1"}},
		{Destination: "/secret", Type: "tmpfs", Source: "tmpfs", Options: []string{"ro"}},
	}))
	web := d.Run(t, spec)
	for _, exited := range [][]int{nil, startExited(t)} {
		awaitNames(t, l, web.PID, "shop/web-1/app/")
		running, processes := l.watcher.Load().listContainers()
		for _, c := range running {
			c.pids = slices.Concat(exited, c.pids)
		}
		rows, err := r.read(running, processes)
		if err != nil || rows.Len != 1 {
			t.Fatalf("got %d rows and %v, want one", rows.Len, err)
		}
		for row := range rows.Rows() {
			get := func(name string) uint64 { return row[rows.Columns.Index(name)].Number }
			if get("cpu") == 0 || get("memory") == 0 || get("cpu_limit") != 250 || get("memory_limit") != 64<<20 {
				t.Errorf("got %v, want some use, and limits of 250 millicores and 64 MiB", row)
			}
			if get("disk_size") != 64<<10 || get("disk_free") != 0 || get("disk_read_only") != 0 {
				t.Errorf("got %v, want the disk /data, which has no free inode", row)
			}
		}
		web.Stop(t)
		web.Start(t)
	}
}

// startExited returns the IDs of a process that has been reaped, and of a zombie.
func startExited(t *testing.T) []int {
	t.Helper()
	reaped, zombie := exec.Command("true"), exec.Command("true")
	if err := errors.Join(reaped.Run(), zombie.Start()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = zombie.Wait() })
	if err := unix.Waitid(unix.P_PID, zombie.Process.Pid, nil, unix.WEXITED|unix.WNOWAIT, nil); err != nil {
		t.Fatal(err)
	}
	return []int{reaped.Process.Pid, zombie.Process.Pid}
}

// TestUsageTellsStoppedFromIdle reads a server that uses no CPU time for each of the possible reasons.
func TestUsageTellsStoppedFromIdle(t *testing.T) {
	t.Parallel()
	d, cfg := startRuntime(t)
	l := openLookup(t, cfg)
	r := usageRecorder{columns: UsageColumns(true), listed: tasks.Now()}
	web := d.Run(t, makePodSpec("web-1"))
	awaitNames(t, l, web.PID, "shop/web-1/app/")
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	await := func(want string) {
		t.Helper()
		wait.For(t, wait.Timeout, want, func() error {
			rows, err := r.read(l.watcher.Load().listContainers())
			got := "no row"
			for row := range rows.Rows() {
				unread, stopped := row[rows.Columns.Index("unread")], row[rows.Columns.Index("stopped")]
				got = "running"
				if unread.Valid && stopped.Valid {
					got = fmt.Sprintf("unread=%d stopped=%d", unread.Number, stopped.Number)
				}
			}
			if got != want {
				return errors.Join(err, errors.New(got))
			}
			return nil
		})
	}

	// A proxy has sockets in the pod's network, and reads nothing.
	var kept, toProxy, atProxy net.Conn
	must(web.Net(t).NS.Do(func() error {
		proxy, err := net.Listen("tcp4", "127.0.0.1:0")
		if err != nil {
			return err
		}
		t.Cleanup(func() { _ = proxy.Close() })
		toProxy, err = net.Dial("tcp4", proxy.Addr().String())
		if err != nil {
			return err
		}
		atProxy, err = proxy.Accept()
		return err
	}))
	defer toProxy.Close()
	defer atProxy.Close()
	wait.For(t, wait.Timeout, "the server listens", func() error {
		return web.Net(t).NS.Do(func() (err error) {
			kept, err = net.Dial("tcp4", "127.0.0.1:8080")
			return err
		})
	})
	defer kept.Close()
	const request = "hello\n"
	send := func(to net.Conn) {
		_, err := io.WriteString(to, request)
		must(err)
	}
	_, err := kept.Read(make([]byte, 1024)) // the greeting shows that it has accepted the connection
	must(err)
	send(toProxy)
	await("unread=0 stopped=0")

	web.Pause(t)
	await("unread=0 stopped=1")
	web.Resume(t)
	await("unread=0 stopped=0")

	must(unix.Kill(web.PID, unix.SIGSTOP))
	defer unix.Kill(web.PID, unix.SIGCONT) //nolint:errcheck // the container is removed in any case
	await("unread=0 stopped=1")
	send(kept)
	await(fmt.Sprintf("unread=%d stopped=1", len(request)))
}
