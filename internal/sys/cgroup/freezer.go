//go:build linux

package cgroup

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"

	"trivet/internal/timing/retry"
)

// ErrNotInContainer means that a process has exited or is in another cgroup.
var ErrNotInContainer = errors.New("the process is not in the container's cgroup")

// thawEvery is the number of attempts after which Freeze starts over on cgroup v1.
const thawEvery = 6

// A freezerFiles describes the interface of one cgroup version. The source is
// Documentation/admin-guide/cgroup-v1/freezer-subsystem.rst and cgroup-v2.rst in Linux.
type freezerFiles struct {
	mount string
	// control takes the values freeze and thaw.
	control, freeze, thaw string
	// state has the line frozen once all processes have stopped.
	state, frozen string
}

var (
	freezerV1 = freezerFiles{"/sys/fs/cgroup/freezer", "freezer.state", "FROZEN", "THAWED", "freezer.state", "FROZEN"}
	freezerV2 = freezerFiles{"/sys/fs/cgroup", "cgroup.freeze", "1", "0", "cgroup.events", "frozen 1"}
)

// A Freezer stops and continues the processes of a container, which cannot observe either.
type Freezer struct {
	dir   *os.Root
	files freezerFiles
}

// OpenFreezer opens the cgroup that contains the main process pid of a container and whose
// path ends in one of suffixes, each of which starts with a slash. It uses the same hierarchy
// as runc, which therefore refuses to exec in the frozen container and thaws it to kill it.
// The caller must close the Freezer.
func OpenFreezer(pid int, suffixes []string) (*Freezer, error) {
	// The parent belongs to the runtime, so it has the cgroups mounted for writing.
	parent, err := readParent(pid)
	var groups []procfs.Cgroup
	if err == nil {
		groups, err = readCgroupsAs(parent, pid)
	}
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, unix.ESRCH) {
		return nil, ErrNotInContainer
	}
	if err != nil {
		return nil, fmt.Errorf("read cgroups of process %d: %w", pid, err)
	}
	files, group := selectFreezer(groups)
	for _, suffix := range suffixes {
		if ancestors, _, found := strings.Cut(group+"/", suffix+"/"); found {
			return openFreezer(fmt.Sprintf("/proc/%d/root", parent), files, ancestors, suffix)
		}
	}
	return nil, ErrNotInContainer
}

// selectFreezer returns the hierarchy that has the freezer, and the path in it.
func selectFreezer(groups []procfs.Cgroup) (files freezerFiles, group string) {
	for _, g := range groups {
		switch {
		case slices.Contains(g.Controllers, "freezer"):
			return freezerV1, g.Path
		case g.HierarchyID == 0:
			group = g.Path
		}
	}
	return freezerV2, group
}

func openFreezer(root string, files freezerFiles, ancestors, suffix string) (*Freezer, error) {
	for {
		dir, err := os.OpenRoot(root + files.mount + ancestors + suffix)
		if err == nil {
			return &Freezer{dir, files}, nil
		}
		if !errors.Is(err, fs.ErrNotExist) || ancestors == "" {
			return nil, err
		}
		// A runtime that is itself in a container may have mounted only a subtree.
		first, _, _ := strings.Cut(ancestors[1:], "/")
		ancestors = ancestors[1+len(first):]
	}
}

func readParent(pid int) (int, error) {
	proc, err := procfs.NewProc(pid)
	if err != nil {
		return 0, err
	}
	stat, err := proc.Stat()
	return stat.PPID, err
}

// readCgroupsAs returns the cgroups of pid with the paths that the process viewer sees.
func readCgroupsAs(viewer, pid int) (groups []procfs.Cgroup, err error) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		runtime.LockOSThread()
		var own *os.File
		own, err = os.Open("/proc/thread-self/ns/cgroup")
		if err != nil {
			runtime.UnlockOSThread()
			return
		}
		defer own.Close()
		err = enterNamespaceOf(viewer)
		if err == nil {
			groups, err = readCgroups(pid)
		}
		// A thread that stays locked ends with the goroutine.
		if unix.Setns(int(own.Fd()), unix.CLONE_NEWCGROUP) == nil {
			runtime.UnlockOSThread()
		}
	}()
	<-done
	return groups, err
}

func enterNamespaceOf(pid int) error {
	ns, err := os.Open(fmt.Sprintf("/proc/%d/ns/cgroup", pid))
	if err != nil {
		return err
	}
	defer ns.Close()
	return os.NewSyscallError("setns", unix.Setns(int(ns.Fd()), unix.CLONE_NEWCGROUP))
}

// Close releases f. A frozen container stays frozen.
func (f *Freezer) Close() error { return f.dir.Close() }

// IsFrozen reports whether all processes have stopped.
func (f *Freezer) IsFrozen() (bool, error) {
	state, err := f.dir.ReadFile(f.files.state)
	return f.files.isFrozen(state), err
}

func (f freezerFiles) isFrozen(state []byte) bool {
	return slices.Contains(strings.Split(string(state), "\n"), f.frozen)
}

// Freeze returns when all processes have stopped. If ctx ends first, it lets them continue.
func (f *Freezer) Freeze(ctx context.Context) error {
	backoff := retry.Backoff{Min: time.Millisecond, Max: 100 * time.Millisecond}
	for attempt := 1; ; attempt++ {
		// On v1, only another write catches the processes that the last one missed.
		if err := writeFile(f.dir, f.files.control, f.files.freeze); err != nil {
			return err
		}
		if frozen, err := f.IsFrozen(); frozen || err != nil {
			return err
		}
		// On v1, a thread that waits for a frozen one, as in execve, never stops. runc also thaws now and then.
		if f.files == freezerV1 && attempt%thawEvery == 0 {
			if err := f.Thaw(); err != nil {
				return err
			}
		}
		if err := backoff.Wait(ctx); err != nil {
			return errors.Join(fmt.Errorf("wait for the processes to stop: %w", err), f.Thaw())
		}
	}
}

// Thaw lets the processes continue.
func (f *Freezer) Thaw() error { return writeFile(f.dir, f.files.control, f.files.thaw) }

// writeFile writes to a control file. Unlike [os.Root.WriteFile], it never tries to create one.
func writeFile(dir *os.Root, name, value string) error {
	file, err := dir.OpenFile(name, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	defer file.Close() // the kernel has applied the value when the write returns
	_, err = file.WriteString(value)
	return err
}
