//go:build linux

package volumes

import (
	"errors"
	"os"
	"strings"
	"testing"

	"trivet/node/workload"
)

func TestReusedPIDExposesNothing(t *testing.T) {
	// The container has ended, and a process of the host has its PID.
	id, process := "containerd://"+strings.Repeat("c0", 32), workload.NewProcess(0)
	process.Set(os.Getpid(), id)
	c := workload.NewContainer("app", nil, nil, process)
	c.Mounts, c.Sandbox = []string{"/proc"}, workload.Sandbox{PID: os.Getpid(), ID: id}
	if _, err := openRoot(c); !errors.Is(err, errNotRunning) {
		t.Errorf("the container's root: %v", err)
	}
	if _, err := openStopped(c); !errors.Is(err, errNotRunning) {
		t.Errorf("the sandbox's root: %v", err)
	}
}
