//go:build linux

package supervisor

import (
	"os/exec"
	"syscall"
	"time"
)

// A ChildSpec describes a child process.
type ChildSpec struct {
	// Name identifies the child in logs, metrics and its PID file.
	Name string
	// Command returns a new, unstarted command. The supervisor adds the IPC socket
	// as descriptor 3.
	Command func() *exec.Cmd
	Policy  Policy
}

// A Policy determines when a child is killed and restarted.
type Policy struct {
	// StartTimeout is the time allowed until the first heartbeat.
	StartTimeout time.Duration
	// HeartbeatTimeout is the heartbeat age at which the child counts as hung, unless it
	// is waiting for a CPU or a disk.
	HeartbeatTimeout time.Duration
	// StopTimeout is the time between SIGTERM and SIGKILL.
	StopTimeout time.Duration
	// RetireTimeout is the time a traffic process has to yield to a ready successor.
	RetireTimeout time.Duration
	// RestartMin and RestartMax bound the restart backoff, which resets once a
	// process has run for StableAfter.
	RestartMin, RestartMax, StableAfter time.Duration
	// BugRestartMax replaces RestartMax after a bug. From the second bug in a row, the new
	// process gets BugPause as [ipc.Crashes.Pause].
	BugRestartMax, BugPause time.Duration
	// DeathSignal, if nonzero, is sent by the kernel when the supervisor dies. Other
	// children stop when their socket closes.
	DeathSignal syscall.Signal
}

// TrafficPolicy returns the policy for the traffic process. It reacts quickly,
// because connections are waiting.
func TrafficPolicy() Policy {
	return Policy{
		StartTimeout:     15 * time.Second,
		HeartbeatTimeout: time.Second,
		StopTimeout:      12 * time.Second, // the process drains connections for 10 s
		RetireTimeout:    15 * time.Second,
		RestartMin:       100 * time.Millisecond,
		RestartMax:       5 * time.Second,
		StableAfter:      10 * time.Second,
		BugRestartMax:    250 * time.Millisecond,
		BugPause:         10 * time.Second,
	}
}

// AuxiliaryPolicy returns the policy for the modules and debug processes. It is
// lenient, because they run at low priority and no connection depends on them.
func AuxiliaryPolicy() Policy {
	return Policy{
		StartTimeout:     20 * time.Second,
		HeartbeatTimeout: 20 * time.Second,
		StopTimeout:      5 * time.Second,
		RestartMin:       200 * time.Millisecond,
		RestartMax:       30 * time.Second,
		StableAfter:      time.Minute,
		BugRestartMax:    3 * time.Second,
		DeathSignal:      syscall.SIGTERM,
	}
}
