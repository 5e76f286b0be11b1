//go:build linux

package cgroup

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"testing"

	"github.com/prometheus/procfs"
)

func TestContainerPath(t *testing.T) {
	t.Parallel()
	const (
		id      = "0123456789abcdef"
		scope   = "kubepods.slice/kubepods-pod1.slice/cri-containerd-" + id + ".scope"
		service = "system.slice/containerd.service/kubepods-burstable-pod1.slice:cri-containerd:" + id
	)
	for cgroupPath, want := range map[string]string{
		"/kubepods/besteffort/pod1/" + id: "kubepods/besteffort/pod1/" + id,
		"/" + scope + "/init":             scope,
		"/" + service:                     service,
		"/docker/" + id + "/docker/other": "docker/" + id,
		"/../../docker/" + id:             "",
		"/user.slice":                     "",
		"/":                               "",
	} {
		if got := containerPath(cgroupPath, id); got != want {
			t.Errorf("containerPath(%q) = %q, want %q", cgroupPath, got, want)
		}
	}
	// A node on cgroup v2 has its own cgroup namespace.
	if outside := []procfs.Cgroup{{Path: "/../../pod1/cri-containerd-" + id + ".scope"}}; !inContainer(outside, id) || inContainer(outside, "other") {
		t.Errorf("inContainer() does not tell the container of %s", outside[0].Path)
	}
	if got := containerPath("/a/b", ""); got != "" {
		t.Errorf("containerPath() with an empty ID = %q, want none", got)
	}
}

// startSleep starts a process in the cgroup dir, if set, and returns its PID.
func startSleep(t *testing.T, dir string) int {
	t.Helper()
	cmd := exec.Command("sleep", "1000")
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	})
	if dir != "" {
		if err := os.WriteFile(filepath.Join(dir, "cgroup.procs"), []byte(strconv.Itoa(cmd.Process.Pid)), 0); err != nil {
			t.Fatal(err)
		}
	}
	return cmd.Process.Pid
}

func TestProcessesWithoutACgroup(t *testing.T) {
	pid := startSleep(t, "")
	if got, err := Processes(pid, "nobody"); err != nil || !slices.Equal(got, []int{pid}) {
		t.Errorf("Processes() = %v, %v; want only the given PID", got, err)
	}
	if got, err := Processes(os.Getpid(), "nobody"); err != nil || !slices.Contains(got, pid) {
		t.Errorf("Processes(its parent) = %v, %v; want %d among them", got, err, pid)
	}
	if got, err := Processes(1<<22+1, "nobody"); err != nil || got != nil {
		t.Errorf("Processes(missing PID) = %v, %v; want nil, nil", got, err)
	}
}
