//go:build e2e

package cgroup

import (
	"fmt"
	"os"
	"os/exec"
	"syscall"
	"testing"

	"github.com/prometheus/procfs"

	"trivet/test/kit/needs"
)

// The tests with containers use version 1 on a hybrid machine.
func TestFreezerV2(t *testing.T) {
	needs.Root(t)
	t.Parallel()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	name := fmt.Sprint("trivet-freezer-", os.Getpid())
	dir, err := Make(name)
	must(err)
	defer func() { must(Remove(name)) }()
	defer dir.Close()
	cmd := exec.Command("sleep", "infinity")
	cmd.SysProcAttr = &syscall.SysProcAttr{UseCgroupFD: true, CgroupFD: int(dir.Fd())}
	must(cmd.Start())
	defer func() {
		must(cmd.Process.Kill())
		_ = cmd.Wait() // it reports the signal
	}()

	files, group := selectFreezer([]procfs.Cgroup{{HierarchyID: 1, Controllers: []string{"name=systemd"}, Path: "/other"}, {Path: "/" + name}})
	root, err := Root()
	must(err)
	defer root.Close()
	files.mount = fmt.Sprint("/proc/self/fd/", root.Fd())
	f, err := openFreezer("", files, "/not/mounted", group)
	must(err)
	defer f.Close()
	expect := func(want bool) {
		t.Helper()
		if got, err := f.IsFrozen(); got != want || err != nil {
			t.Errorf("IsFrozen() = %v, %v; want %v", got, err, want)
		}
	}
	expect(false)
	must(f.Freeze(t.Context()))
	expect(true)
	must(f.Thaw())
	expect(false)
}
