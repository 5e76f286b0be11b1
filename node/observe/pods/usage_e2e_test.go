//go:build e2e

package pods

import (
	"errors"
	"os/exec"
	"slices"
	"testing"

	"github.com/containerd/containerd/v2/pkg/oci"
	"github.com/opencontainers/runtime-spec/specs-go"
	"golang.org/x/sys/unix"

	"trivet/node/observe/pods/tasks"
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
