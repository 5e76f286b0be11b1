//go:build e2e

package cgroup

import (
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"trivet/test/kit/needs"
)

// newSubtree returns a Subtree that stands for a container.
func newSubtree(t *testing.T) *Subtree {
	needs.Root(t)
	s, err := OpenSubtree()
	if err != nil {
		t.Skip("cgroup hierarchy not available: ", err)
	}
	name := fmt.Sprint("trivet-test-subtree-", os.Getpid())
	for _, c := range s.controllers() {
		if !c.legacy {
			// Only the root may have both processes and children with controllers.
			c.dir.Close()
			c.dir, err = os.OpenRoot("/sys/fs/cgroup")
			must(t, err)
			if err := c.write("cgroup.subtree_control", "+"+c.name); err != nil {
				t.Skip("cgroup hierarchy not available: ", err)
			}
		}
		parent := c.dir
		must(t, c.mkdir(name))
		c.dir, err = parent.OpenRoot(name)
		must(t, err)
		t.Cleanup(func() {
			for _, dir := range []string{string(Shared), string(Capped), limitedChild, mainChild, ""} {
				_ = parent.Remove(name + "/" + dir)
			}
			parent.Close()
			c.dir.Close()
		})
	}
	return s
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// runLimited runs a shell script in a leaf of s.
func runLimited(t *testing.T, s *Subtree, leaf Leaf, script string) error {
	cmd := exec.Command("sh", "-c", "read _; "+script)
	gate, err := cmd.StdinPipe()
	must(t, err)
	must(t, cmd.Start())
	for _, c := range s.controllers() {
		must(t, c.write(string(leaf)+"/cgroup.procs", strconv.Itoa(cmd.Process.Pid)))
	}
	gate.Close()
	return cmd.Wait()
}

func TestSubtree(t *testing.T) {
	s := newSubtree(t)
	bystander := startSleep(t, "")
	for _, c := range s.controllers() {
		must(t, c.write("cgroup.procs", strconv.Itoa(bystander)))
	}
	must(t, s.memory.write(s.memoryFile(), "256M"))
	if !s.memory.legacy {
		must(t, s.memory.write("memory.oom.group", "1"))
	}
	want := Limits{Memory: 64 << 20, CappedMemory: 16 << 20, Tasks: 1}
	must(t, s.Limit(Limits{Memory: 128 << 20, CappedMemory: 64 << 20, Tasks: 10}))
	must(t, s.Limit(want))
	if whole, child := s.Limits(); whole != (Limits{Memory: 256 << 20, Tasks: Unlimited}) || child != want {
		t.Errorf("Limits() = %v, %v; want 256 MiB and %v", whole, child, want)
	}
	for leaf, size := range map[Leaf]string{Shared: "100M", Capped: "32M"} {
		// With swap, the limit would only slow the process down.
		_ = s.memory.write(string(leaf)+"/"+s.memory.choose("memory.swappiness", "memory.swap.max"), "0")
		err := runLimited(t, s, leaf, "exec dd if=/dev/zero of=/dev/null count=1 bs="+size)
		if !strings.Contains(fmt.Sprint(err), "killed") || s.OOMKills(leaf) != 1 {
			t.Errorf("a process of %s in %s ended with %v, and OOMKills() = %d; want one kill", size, leaf, err, s.OOMKills(leaf))
		}
	}
	must(t, runLimited(t, s, Shared, "exec dd if=/dev/zero of=/dev/null count=1 bs=32M status=none"))
	if runLimited(t, s, Shared, "/bin/true; exit") == nil {
		t.Error("a second task started")
	}
	if pid, err := unix.Wait4(bystander, nil, unix.WNOHANG, nil); pid != 0 {
		t.Errorf("the other process has exited: %v", err)
	}
}
