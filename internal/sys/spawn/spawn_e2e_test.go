//go:build e2e

package spawn

import (
	"os"
	"os/exec"
	"syscall"
	"testing"

	"trivet/internal/sys/netns"
	"trivet/test/kit/netnstest"
)

func TestStartInNamespace(t *testing.T) {
	netnstest.Require(t)
	ns, err := netns.New()
	if err != nil {
		t.Fatal(err)
	}
	defer ns.Close()
	s := New()
	defer s.Close()
	childNamespace := func(ns *netns.Handle) string {
		cmd := exec.Command("readlink", "/proc/self/ns/net")
		r, w, err := os.Pipe()
		if err != nil {
			t.Fatal(err)
		}
		defer r.Close()
		cmd.Stdout = w
		err = s.Start(cmd, ns, syscall.SIGKILL)
		w.Close()
		if err != nil {
			t.Fatal(err)
		}
		if err := cmd.Wait(); err != nil {
			t.Fatal(err)
		}
		line := make([]byte, 64)
		n, err := r.Read(line)
		if err != nil {
			t.Fatal(err)
		}
		return string(line[:n])
	}
	parentNS, err := os.Readlink("/proc/self/ns/net")
	if err != nil {
		t.Fatal(err)
	}
	childNS := childNamespace(ns)
	if childNS == parentNS+"\n" {
		t.Error("child started in the parent's namespace")
	}
	if got := childNamespace(nil); got != parentNS+"\n" {
		t.Errorf("namespace of the next child = %s, want %s", got, parentNS)
	}
}
