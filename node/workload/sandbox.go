//go:build linux

package workload

import (
	"fmt"
	"strconv"

	"github.com/prometheus/procfs"
)

// A Sandbox is the part of a Kubernetes pod that lasts while its containers do not run.
// The zero value stands for none.
type Sandbox struct {
	// PID is the process that holds the pod's namespaces.
	PID int
	// ID is its runtime ID; see [IsInContainer].
	ID string
	// Dir is the kubelet's directory for the pod, below [Sandbox.HostRoot].
	Dir string
}

// Proc returns the directory of the sandbox's process in /proc.
func (s Sandbox) Proc() string { return "/proc/" + strconv.Itoa(s.PID) }

// HostRoot returns a path to the root directory of the container runtime, whose shim is the
// parent of the sandbox. It fails once the sandbox has ended.
func (s Sandbox) HostRoot() (string, error) {
	proc, err := procfs.NewProc(s.PID)
	if err != nil {
		return "", err
	}
	stat, err := proc.Stat()
	return fmt.Sprintf("/proc/%d/root", stat.PPID), err
}

// Files holds the settings of a container's runtime spec that govern its access to files.
type Files struct {
	// Sources maps the path of each volume in the container to that below [Sandbox.HostRoot].
	Sources map[string]string
	// UID and Groups are the credentials of the main process.
	UID    uint32
	Groups []uint32
	// Privileged is set if permission bits do not keep that process from reading.
	Privileged bool
}

// SetFiles records the files of the container's latest instance, which may have ended. The
// caller must not modify them afterwards.
func (p *Process) SetFiles(files *Files) { p.files.Store(files) }

// Files returns the files of the container's latest instance, or nil if it has had none.
func (c Container) Files() *Files {
	if c.process == nil {
		return nil
	}
	return c.process.files.Load()
}
