//go:build linux

package uprobe

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"runtime"
	"sync"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
)

// sysUretprobe is the system call through which a probed function returns on amd64, since
// Linux 6.11. Until commit cf6cb56ef244, which 6.14 and later stable releases have, seccomp
// filters it, and a process whose profile does not list it crashes.
const sysUretprobe = 335

var errSeccomp = errors.New("this kernel lets seccomp block the return from a probed function; " +
	"upgrade to Linux 6.14, or to a release with its commit cf6cb56ef244")

// checkReturnProbes returns an error if the kernel's return probes may crash processes that
// have a seccomp filter. It tests the behavior, because distributions backport both the
// fault and its fix. Tests override it.
var checkReturnProbes = sync.OnceValue(func() error {
	if runtime.GOARCH != "amd64" {
		return nil
	}
	filtered, err := isFiltered(sysUretprobe)
	if err == nil && !filtered {
		return nil
	}
	// Calling it would not show whether it exists, because this process may have a filter too.
	names, readErr := os.ReadFile("/proc/kallsyms")
	if readErr == nil && !bytes.Contains(names, []byte("_sys_uretprobe\n")) {
		return nil
	}
	if err := errors.Join(err, readErr); err != nil {
		return fmt.Errorf("cannot tell whether seccomp blocks the return from a probed function: %w", err)
	}
	return errSeccomp
})

// isFiltered reports whether seccomp can block a system call. It makes the call in a child,
// because the kernel answers sysUretprobe with SIGILL unless a probe makes it.
func isFiltered(call uint32) (bool, error) {
	filter := []unix.SockFilter{
		{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS}, // seccomp_data.nr
		{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: call, Jf: 1},
		{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_ERRNO | uint32(unix.EPERM)},
		{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_ALLOW},
	}
	// The child must not run the signal handlers of the Go runtime.
	var all, previous unix.Sigset_t
	all.Val[0] = ^all.Val[0]
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	if err := unix.PthreadSigmask(unix.SIG_SETMASK, &all, &previous); err != nil {
		return false, err
	}
	pid, errno := forkAndCall(&unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}, uintptr(call))
	_ = unix.PthreadSigmask(unix.SIG_SETMASK, &previous, nil) // has just worked
	if errno != 0 {
		return false, fmt.Errorf("fork: %w", errno)
	}
	var status unix.WaitStatus
	_, err := unix.Wait4(int(pid), &status, unix.WALL, nil) // the runtime's handlers restart it
	switch {
	case err != nil:
		return false, fmt.Errorf("wait: %w", err)
	case status.Signal() == unix.SIGILL:
		return false, nil
	case status.ExitStatus() == 0, status.Signal() == unix.SIGSYS: // SIGSYS comes from an inherited filter
		return true, nil
	}
	return false, fmt.Errorf("test process ended with wait status %#x", uint32(status))
}

// forkAndCall starts a child that installs a filter, makes a call and exits, with an error
// number if it got no filter. The child has no Go runtime, so its stack must not grow.
//
//go:nosplit
//go:norace
func forkAndCall(filter *unix.SockFprog, call uintptr) (pid uintptr, errno syscall.Errno) {
	pid, _, errno = syscall.RawSyscall(unix.SYS_CLONE, 0, 0, 0)
	if errno != 0 || pid != 0 {
		return pid, errno
	}
	_, _, _ = syscall.RawSyscall(unix.SYS_PRCTL, unix.PR_SET_DUMPABLE, 0, 0) // no core file
	_, _, _ = syscall.RawSyscall(unix.SYS_PRCTL, unix.PR_SET_NO_NEW_PRIVS, 1, 0)
	_, _, errno = syscall.RawSyscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, 0, uintptr(unsafe.Pointer(filter)))
	if errno == 0 {
		_, _, _ = syscall.RawSyscall(call, 0, 0, 0)
	}
	for {
		_, _, _ = syscall.RawSyscall(unix.SYS_EXIT_GROUP, uintptr(errno), 0, 0)
	}
}
