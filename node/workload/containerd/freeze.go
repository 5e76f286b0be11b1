//go:build linux

package containerd

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/procfs"

	"trivet/internal/sys/cgroup"
	"trivet/internal/timing/retry"
)

// freeze freezes r at a moment when runc is not starting a process in it. Frozen halfway, runc
// would block the shim, and with it the exec probes of the pod's other containers. A runc that
// starts later finds the container frozen and gives up.
//
// It freezes the cgroup itself. After a pause through containerd, the task would have a
// status that the CRI plug-in does not expect when it starts, and the kubelet would replace
// the container (containerd/containerd#11281).
func (r pauseRecord) freeze(ctx context.Context) error {
	freezer, err := cgroup.OpenFreezer(r.PID, r.Cgroups)
	if err != nil {
		return err
	}
	defer freezer.Close()
	backoff := retry.Backoff{Min: 10 * time.Millisecond, Max: 200 * time.Millisecond}
	for {
		if err := freezer.Freeze(ctx); err != nil {
			return err
		}
		starting, err := r.isStartingExec()
		if err == nil && !starting {
			return nil
		}
		if err := errors.Join(err, freezer.Thaw()); err != nil {
			return err
		}
		if err := backoff.Wait(ctx); err != nil {
			return fmt.Errorf("wait for an exec to start: %w", err)
		}
	}
}

// isStartingExec reports whether the shim of r is running "runc exec ID", which ends as soon
// as the new process has started.
func (r pauseRecord) isStartingExec() (bool, error) {
	shim, err := readParent(r.PID)
	if err != nil {
		return false, err
	}
	runtimeNS, err := readPIDNamespace(shim)
	if err != nil {
		return false, err
	}
	children, err := listChildren(shim)
	return slices.ContainsFunc(children, func(pid int) bool {
		// The shim's other children are the pod's processes, which choose their own arguments.
		if ns, _ := readPIDNamespace(pid); ns != runtimeNS || pid == r.PID {
			return false
		}
		proc, err := procfs.NewProc(pid)
		if err != nil {
			return false // it has exited
		}
		args, _ := proc.CmdLine()
		return slices.Contains(args, "exec") && args[len(args)-1] == r.ID
	}), err
}

func readPIDNamespace(pid int) (string, error) {
	return os.Readlink(fmt.Sprintf("/proc/%d/ns/pid", pid))
}

func readParent(pid int) (int, error) {
	proc, err := procfs.NewProc(pid)
	if err != nil {
		return 0, err
	}
	stat, err := proc.Stat()
	return stat.PPID, err
}

// listChildren returns the PIDs of the children of a process.
func listChildren(parent int) (children []int, _ error) {
	lists, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/children", parent)) // the pattern is valid
	for _, name := range lists {
		list, _ := os.ReadFile(name) // the thread may have exited
		for field := range strings.FieldsSeq(string(list)) {
			pid, _ := strconv.Atoi(field)
			children = append(children, pid)
		}
	}
	if len(lists) > 0 {
		return children, nil
	}
	// The kernel was built without CONFIG_PROC_CHILDREN.
	procs, err := procfs.AllProcs()
	for _, p := range procs {
		if stat, err := p.Stat(); err == nil && stat.PPID == parent {
			children = append(children, p.PID)
		}
	}
	return children, err
}
