//go:build linux

package confine

import (
	"errors"
	"fmt"
	"os"
	"runtime"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"
	"kernel.org/pub/linux/libs/security/libcap/psx"

	"trivet/internal/errs"
)

// ID is the user and group ID of a confined process. It is not that of "nobody",
// because processes can signal others of the same user. It lies in a range that
// https://systemd.io/UIDS-GIDS lists as unused.
const ID = 2147450000

// Enter confines all threads of a process that runs as root, and makes the kernel
// kill it when its parent exits. After an error, the caller must exit.
func Enter() error {
	if err := enter(mapsNeedCapability); err != nil {
		return errs.Errorf(codes.FailedPrecondition, "confine worker: %w", err).
			WithHint("modules need the capabilities SETUID, SETGID and KILL, and a kernel with seccomp filters")
	}
	return nil
}

func enter(needsCapability func(held capabilities) (bool, error)) error {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	parent := os.Getppid()
	var held, keep capabilities
	if err := unix.Capget(capHeader(), &held[0]); err != nil {
		return fmt.Errorf("read capabilities: %w", err)
	}
	// The parent has the same capabilities. Even the parent-death signal is subject to
	// its permission to signal another user.
	if !held.has(unix.CAP_KILL) {
		return errors.New("missing CAP_KILL")
	}
	switch needed, err := needsCapability(held); {
	case err != nil:
		return fmt.Errorf("probe unprivileged BPF access: %w", err)
	case needed && held.has(unix.CAP_BPF):
		keep.add(unix.CAP_BPF)
	case needed:
		keep.add(unix.CAP_SYS_ADMIN)
	}
	if err := changeUser(keep); err != nil {
		return fmt.Errorf("change user: %w", err)
	}
	// Changing the user resets the first two.
	if err := errors.Join(
		unix.Prctl(unix.PR_SET_PDEATHSIG, uintptr(unix.SIGKILL), 0, 0, 0),
		unix.Prctl(unix.PR_SET_DUMPABLE, 0, 0, 0, 0),
		unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0),
	); err != nil {
		return fmt.Errorf("set process attributes: %w", err)
	}
	if os.Getppid() != parent {
		return errors.New("parent has exited")
	}
	return installFilter(buildFilter)
}

// capabilities holds the capability sets of a thread. See capget(2).
type capabilities [2]unix.CapUserData

func capHeader() *unix.CapUserHeader {
	return &unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}
}

func (c *capabilities) has(n int) bool { return c[n/32].Effective&(1<<(n%32)) != 0 }

func (c *capabilities) add(n int) {
	c[n/32].Effective |= 1 << (n % 32)
	c[n/32].Permitted |= 1 << (n % 32)
}

// mapsNeedCapability reports whether reading an open BPF map requires a capability,
// as it does before Linux 5.19 with kernel.unprivileged_bpf_disabled. The goroutine
// must be locked to its thread.
func mapsNeedCapability(held capabilities) (bool, error) {
	lowered := held
	lowered[0].Effective, lowered[1].Effective = 0, 0
	if err := unix.Capset(capHeader(), &lowered[0]); err != nil {
		return false, err
	}
	_, _, errno := unix.RawSyscall(unix.SYS_BPF, unix.BPF_MAP_LOOKUP_ELEM, 0, 0)
	return errno == unix.EPERM, unix.Capset(capHeader(), &held[0])
}

// changeUser gives all threads the user ID and exactly the capabilities in keep. It
// uses psx because syscall.AllThreadsSyscall is unavailable with cgo.
func changeUser(keep capabilities) error {
	if keep != (capabilities{}) {
		if _, _, errno := psx.Syscall3(unix.SYS_PRCTL, unix.PR_SET_KEEPCAPS, 1, 0); errno != 0 {
			return errno
		}
	}
	if err := errors.Join(syscall.Setgroups(nil), syscall.Setresgid(ID, ID, ID), syscall.Setresuid(ID, ID, ID)); err != nil {
		return err
	}
	var left capabilities
	if err := unix.Capget(capHeader(), &left[0]); err != nil || left == keep {
		return err
	}
	if _, _, errno := psx.Syscall3(unix.SYS_CAPSET, uintptr(unsafe.Pointer(capHeader())), uintptr(unsafe.Pointer(&keep)), 0); errno != 0 {
		return errno
	}
	return nil
}
