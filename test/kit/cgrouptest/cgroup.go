//go:build linux

// Package cgrouptest creates cgroups for test processes.
//
//	cmd.SysProcAttr = &syscall.SysProcAttr{UseCgroupFD: true, CgroupFD: int(cgrouptest.New(t).Fd())}
package cgrouptest

import (
	"fmt"
	"os"
	"sync/atomic"
	"testing"

	"trivet/internal/sys/cgroup"
)

// sequence makes cgroup names unique within the process.
var sequence atomic.Int32

// Root opens the root cgroup for the duration of the test.
func Root(t testing.TB) *os.File {
	t.Helper()
	root, err := cgroup.Root()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { root.Close() })
	return root
}

// New creates a cgroup that is removed when the test ends. Call it before starting
// its processes, so that their cleanup runs first.
func New(t testing.TB) *os.File {
	t.Helper()
	name := fmt.Sprintf("trivet-test-%d-%d", os.Getpid(), sequence.Add(1))
	dir, err := cgroup.Make(name)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		dir.Close()
		if err := cgroup.Remove(name); err != nil {
			t.Error(err)
		}
	})
	return dir
}
