//go:build linux

// Package privilege tells whether a node may load eBPF programs and trace the kernel.
package privilege

import (
	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// initialUserNamespace is the inode number PROC_USER_INIT_INO.
const initialUserNamespace = 0xEFFFFFFD

// Hint says how to get a node with the privileges.
const Hint = "start trivet dev or the node with sudo, or use `docker compose up`"

// Check returns an error if this process lacks the privileges. [Hint] is part of the
// message, because rollouts and warnings about a node carry nothing else.
func Check() error {
	if hasCapability() && !inUserNamespace() {
		return nil
	}
	return errs.Errorf(codes.FailedPrecondition, "eBPF needs root on the node; %s", Hint)
}

func hasCapability() bool {
	var caps [2]unix.CapUserData
	if err := unix.Capget(&unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}, &caps[0]); err != nil {
		return true // let the kernel decide
	}
	effective := uint64(caps[1].Effective)<<32 | uint64(caps[0].Effective)
	return effective&(1<<unix.CAP_SYS_ADMIN|1<<unix.CAP_BPF) != 0
}

// inUserNamespace reports whether capabilities count only inside a container, as with
// rootless Docker.
func inUserNamespace() bool {
	var ns unix.Stat_t
	return unix.Stat("/proc/self/ns/user", &ns) == nil && ns.Ino != initialUserNamespace
}
