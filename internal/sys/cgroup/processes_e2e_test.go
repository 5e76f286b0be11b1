//go:build e2e

package cgroup

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"trivet/test/kit/needs"
)

func TestProcesses(t *testing.T) {
	needs.Root(t)
	cgroups, err := os.ReadFile("/proc/self/cgroup")
	if err != nil {
		t.Fatal(err)
	}
	for name, hierarchy := range map[string]*regexp.Regexp{
		"unified": regexp.MustCompile(`(?m)^0:():`), "version 1": regexp.MustCompile(`(?m)^[1-9]\d*:(name=[^:]+):`),
	} {
		t.Run(name, func(t *testing.T) {
			found := hierarchy.FindSubmatch(cgroups)
			if found == nil {
				t.Skip("cgroup hierarchy not available")
			}
			controllers := string(found[1])
			root, err := openHierarchy(controllers)
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { root.Close() })
			id := "trivet-test-" + strconv.Itoa(os.Getpid())
			top := filepath.Join("/proc/self/fd", strconv.Itoa(int(root.Fd())), id)
			for _, dir := range []string{top, filepath.Join(top, "inner")} {
				if err := os.Mkdir(dir, 0o755); err != nil {
					t.Fatal(err)
				}
				t.Cleanup(func() {
					if err := unix.Rmdir(dir); err != nil {
						t.Error(err)
					}
				})
			}
			first, second := startSleep(t, top), startSleep(t, filepath.Join(top, "inner"))
			want := []int{first, second}
			slices.Sort(want)
			for _, pid := range want {
				if got, err := Processes(pid, id); err != nil || !slices.Equal(got, want) {
					t.Errorf("Processes(%d) = %v, %v; want %v", pid, got, err, want)
				}
			}
		})
	}
}

// TestProcessesFromAnotherNamespace runs itself again in a cgroup namespace beside the
// container, like a node pod on cgroup v2.
func TestProcessesFromAnotherNamespace(t *testing.T) {
	var id string
	var first, second int
	if _, err := fmt.Sscan(os.Getenv("TRIVET_TEST_CONTAINER"), &id, &first, &second); err == nil {
		want := []int{min(first, second), max(first, second)}
		if got, err := Processes(first, id); err != nil || !slices.Equal(got, want) {
			t.Errorf("Processes() = %v, %v; want %v", got, err, want)
		}
		return
	}
	needs.Root(t)
	create := func(name string) *os.File {
		dir, err := Make(name)
		must(t, err)
		t.Cleanup(func() { must(t, errors.Join(dir.Close(), Remove(name))) })
		return dir
	}
	id = fmt.Sprint("trivet-test-app-", os.Getpid())
	app, node := fmt.Sprint("/proc/self/fd/", create(id).Fd()), create(id+"-node")
	cmd := exec.Command(os.Args[0], "-test.run=^"+t.Name()+"$")
	cmd.Env = append(os.Environ(), fmt.Sprintf("TRIVET_TEST_CONTAINER=%s %d %d", id, startSleep(t, app), startSleep(t, app)))
	cmd.SysProcAttr = &syscall.SysProcAttr{UseCgroupFD: true, CgroupFD: int(node.Fd()), Unshareflags: unix.CLONE_NEWCGROUP}
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Errorf("%v\n%s", err, out)
	}
}
