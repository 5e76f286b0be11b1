//go:build linux

// Package memlimit gives processes a memory limit, as a container runtime does. It supports
// both versions of the memory controller, and needs root.
package memlimit

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/prometheus/procfs"

	"trivet/test/kit/wait"
)

// A Group is a memory cgroup.
type Group struct{ dir string }

// New creates a Group with a limit in bytes, or none if limit is 0. The caller must remove it.
func New(limit int64) (*Group, error) {
	self, err := procfs.Self()
	if err != nil {
		return nil, err
	}
	own, err := self.Cgroups()
	if err != nil {
		return nil, err
	}
	// In version 2, a cgroup that has processes cannot pass the controller on.
	parent, limitFile := "/sys/fs/cgroup", "memory.max"
	for _, group := range own {
		if len(group.Controllers) == 1 && group.Controllers[0] == "memory" {
			parent, limitFile = filepath.Join(parent, "memory", group.Path), "memory.limit_in_bytes"
		}
	}
	dir, err := os.MkdirTemp(parent, "trivet-test-")
	if err != nil {
		return nil, err
	}
	if limit != 0 {
		if err := os.WriteFile(filepath.Join(dir, limitFile), fmt.Append(nil, limit), 0o600); err != nil {
			return nil, errors.Join(err, os.Remove(dir))
		}
	}
	return &Group{dir}, nil
}

// ProcsFile returns the file to which a process writes its ID to join g. trivet reads its limit
// once, so a shell must do that before it executes trivet.
func (g *Group) ProcsFile() string { return filepath.Join(g.dir, "cgroup.procs") }

// Memory returns the resident bytes of g's processes. It excludes the page cache, which the
// kernel reclaims before it kills.
func (g *Group) Memory() (uint64, error) {
	stat, err := os.ReadFile(filepath.Join(g.dir, "memory.stat"))
	if err != nil {
		return 0, err
	}
	for line := range strings.Lines(string(stat)) {
		// These are the names in versions 1 and 2.
		if key, value, _ := strings.Cut(strings.TrimSpace(line), " "); key == "total_rss" || key == "anon" {
			return strconv.ParseUint(value, 10, 64)
		}
	}
	return 0, fmt.Errorf("%s/memory.stat has no resident size", g.dir)
}

// Remove waits for the last processes to exit, and removes g.
func (g *Group) Remove() error {
	ctx, cancel := context.WithTimeout(context.Background(), wait.Timeout)
	defer cancel()
	return wait.Poll(ctx, func() error { return os.Remove(g.dir) })
}
