//go:build e2e

package podfs

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"trivet/internal/fairshare"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// mountCold returns a directory with the given subdirectories, none of which is cached.
func mountCold(t *testing.T, dirs ...string) int {
	needs.Root(t)
	top := t.TempDir()
	must(t, unix.Mount("", top, "tmpfs", 0, ""))
	t.Cleanup(func() { _ = unix.Unmount(top, unix.MNT_DETACH) })
	for _, dir := range []string{"files", "empty", "view"} {
		must(t, os.Mkdir(filepath.Join(top, dir), 0o755))
	}
	files, err := os.OpenRoot(top + "/files")
	must(t, err)
	defer files.Close()
	for _, dir := range dirs {
		must(t, files.MkdirAll(dir, 0o755))
	}
	must(t, files.Symlink("/../"+dirs[0][:1], "link"))
	if err := unix.Mount("", top+"/view", "overlay", 0, fmt.Sprintf("lowerdir=%s/files:%[1]s/empty", top)); err != nil {
		t.Skip("overlayfs not available: ", err)
	}
	fd, err := Open(unix.AT_FDCWD, top+"/view", 0)
	must(t, err)
	t.Cleanup(func() { unix.Close(fd) })
	return fd
}

func TestHelperResolvesLikeTheKernel(t *testing.T) {
	dir := mountCold(t, "a/b")
	open := newResolver(t, func(string, int) error { return nil }).For(t.Context(), "shop")
	for _, tc := range []struct {
		name    string
		resolve uint64
		want    error
	}{
		{"link/b", unix.RESOLVE_NO_SYMLINKS, unix.ELOOP},
		{"link/b", unix.RESOLVE_IN_ROOT, nil},
		{"a/missing", 0, unix.ENOENT},
		{"a\x00", 0, unix.EINVAL},
		{strings.Repeat("a/", unix.PathMax), 0, unix.ENAMETOOLONG},
	} {
		fd, err := open(dir, tc.name, tc.resolve)
		if !errors.Is(err, tc.want) {
			t.Errorf("open(%.20q, %#x) = %v, want %v", tc.name, tc.resolve, err, tc.want)
		}
		if err == nil {
			if name, _ := os.Readlink("/proc/self/fd/" + strconv.Itoa(fd)); !strings.HasSuffix(name, "/view/a/b") {
				t.Errorf("open(%q) found %s", tc.name, name)
			}
			unix.Close(fd)
		}
	}
}

func TestHelperIsPaidForAndEndsWhenIdle(t *testing.T) {
	dir, pids := mountCold(t, "a"), []int{}
	r := newResolver(t, func(_ string, pid int) error {
		pids = append(pids, pid)
		return nil
	})
	account := fairshare.NewPool(fairshare.Cost{}, 1e-6).Open("mallory")
	_, _ = r.For(fairshare.NewContext(t.Context(), account), "shop")(dir, "missing", 0)
	if debt := account.Charge(0); debt <= 0 {
		t.Errorf("the account must wait %v for the helper's work", debt)
	}
	_, _ = r.For(t.Context(), "shop")(dir, "also missing", 0)
	if len(pids) != 1 {
		t.Fatalf("two lookups started %d helpers", len(pids))
	}
	stopHelpers(r)
	wait.For(t, wait.Timeout, "the helper has exited", func() error {
		if unix.Kill(pids[0], 0) == nil {
			return errors.New("it runs")
		}
		return nil
	})
}

// limitMemory returns a function that confines each namespace to a cgroup with the given limit.
func limitMemory(t *testing.T, limit string) func(namespace string, pid int) error {
	root, file := "/sys/fs/cgroup/memory", "memory.limit_in_bytes"
	if _, err := os.Stat(root + "/" + file); err != nil {
		root, file = "/sys/fs/cgroup", "memory.max"
	}
	groups := map[string]string{}
	for _, namespace := range []string{"mallory", "shop"} {
		dir, err := os.MkdirTemp(root, "trivet-test-podfs-")
		if err == nil {
			t.Cleanup(func() { wait.For(t, wait.Timeout, "the cgroup is removed", func() error { return os.Remove(dir) }) })
			err = os.WriteFile(dir+"/"+file, []byte(limit), 0)
		}
		if err != nil {
			t.Skip("cgroup hierarchy not available: ", err)
		}
		groups[namespace] = dir
	}
	return func(namespace string, pid int) error {
		return os.WriteFile(groups[namespace]+"/cgroup.procs", []byte(strconv.Itoa(pid)), 0)
	}
}

// A pod has its deep directories looked up, and then holds each with one descriptor.
func TestPinnedInodesCostOnlyTheirNamespace(t *testing.T) {
	var dirs []string
	for i := range 40 {
		dirs = append(dirs, strconv.Itoa(i)+strings.Repeat("/d", 1500))
	}
	dir := mountCold(t, dirs...)
	r := newResolver(t, limitMemory(t, "32M"))
	lookUp := func(namespace string) (int, error) {
		fd, err := r.For(t.Context(), namespace)(dir, dirs[0], unix.RESOLVE_IN_ROOT)
		dirs = dirs[1:]
		return fd, err
	}
	var pinned []int
	var err error
	for err == nil && len(dirs) > 2 {
		var fd int
		fd, err = lookUp("mallory")
		pinned = append(pinned, fd)
	}
	if !errors.Is(err, ErrUnavailable) || len(pinned) < 3 {
		t.Errorf("lookup %d = %v, want %v after a few", len(pinned), err, ErrUnavailable)
	}
	fd, err := lookUp("shop")
	if err != nil {
		t.Errorf("another namespace: %v", err)
	}
	for _, fd := range append(pinned, fd) {
		unix.Close(fd)
	}
	wait.For(t, wait.Timeout, "the namespace recovers", func() error {
		fd, err := r.For(t.Context(), "mallory")(dir, dirs[0], unix.RESOLVE_IN_ROOT)
		unix.Close(fd)
		return err
	})
}
