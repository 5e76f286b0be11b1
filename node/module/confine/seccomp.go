//go:build linux

package confine

import (
	"fmt"
	"os"
	"runtime"
	"unsafe"

	"golang.org/x/net/bpf"
	"golang.org/x/sys/unix"
)

// allowedCalls lists the system calls that may have any arguments. Some are needed
// only by the C library, in builds with cgo.
var allowedCalls = []uint32{
	// Open descriptors.
	unix.SYS_READ, unix.SYS_PREAD64, unix.SYS_WRITE, unix.SYS_WRITEV, unix.SYS_LSEEK, unix.SYS_FSTAT, unix.SYS_CLOSE,
	unix.SYS_SENDMSG, unix.SYS_RECVMSG, unix.SYS_EPOLL_CTL, unix.SYS_EPOLL_PWAIT, sysEpollWait, unix.SYS_PPOLL,
	unix.SYS_EPOLL_CREATE1, unix.SYS_EVENTFD2,
	// Memory.
	unix.SYS_MMAP, unix.SYS_MUNMAP, unix.SYS_MREMAP, unix.SYS_MPROTECT, unix.SYS_MADVISE, unix.SYS_BRK, unix.SYS_MEMBARRIER,
	// Threads.
	unix.SYS_FUTEX, unix.SYS_SCHED_YIELD, unix.SYS_SCHED_GETAFFINITY, unix.SYS_GETPID, unix.SYS_GETTID,
	unix.SYS_RSEQ, unix.SYS_SET_ROBUST_LIST, unix.SYS_EXIT, unix.SYS_EXIT_GROUP,
	// Signal handling.
	unix.SYS_RT_SIGACTION, unix.SYS_RT_SIGPROCMASK, unix.SYS_RT_SIGRETURN, unix.SYS_SIGALTSTACK, unix.SYS_RESTART_SYSCALL,
	// Clocks and randomness.
	unix.SYS_CLOCK_GETTIME, unix.SYS_GETTIMEOFDAY, unix.SYS_NANOSLEEP, unix.SYS_CLOCK_NANOSLEEP, unix.SYS_GETRUSAGE, unix.SYS_GETRANDOM,
}

// A rule allows a system call if the low 32 bits of one argument pass the test
// against any of the values. The kernel ignores the high bits of these arguments.
type rule struct {
	call, argument uint32
	test           bpf.JumpTest
	values         []uint32
}

func rules() []rule {
	return []rule{
		{unix.SYS_CLONE, 0, bpf.JumpBitsSet, []uint32{unix.CLONE_THREAD}},
		{unix.SYS_TGKILL, 0, bpf.JumpEqual, []uint32{uint32(os.Getpid())}},
		{unix.SYS_PRLIMIT64, 0, bpf.JumpEqual, []uint32{0}}, // the caller
		{unix.SYS_FCNTL, 1, bpf.JumpEqual, []uint32{unix.F_GETFL, unix.F_SETFL, unix.F_DUPFD_CLOEXEC}},
		{unix.SYS_GETSOCKOPT, 2, bpf.JumpEqual, []uint32{unix.SO_TYPE}},
		{unix.SYS_IOCTL, 1, bpf.JumpEqual, []uint32{unix.PERF_EVENT_IOC_DISABLE}},
		{unix.SYS_BPF, 0, bpf.JumpEqual, []uint32{
			unix.BPF_MAP_LOOKUP_ELEM, unix.BPF_MAP_UPDATE_ELEM, unix.BPF_MAP_DELETE_ELEM, unix.BPF_MAP_GET_NEXT_KEY,
			unix.BPF_MAP_LOOKUP_AND_DELETE_ELEM, unix.BPF_MAP_LOOKUP_BATCH, unix.BPF_MAP_LOOKUP_AND_DELETE_BATCH,
			unix.BPF_OBJ_GET_INFO_BY_FD, unix.BPF_ITER_CREATE,
		}},
	}
}

// Offsets in struct seccomp_data.
const callOffset, archOffset, argumentsOffset = 0, 4, 16

// auditArch holds the supported architectures, which are all little-endian.
var auditArch = map[string]uint32{"amd64": unix.AUDIT_ARCH_X86_64, "arm64": unix.AUDIT_ARCH_AARCH64}

// buildFilter returns a program that fails all other calls with EPERM.
func buildFilter(arch uint32) []bpf.Instruction {
	allow := bpf.RetConstant{Val: unix.SECCOMP_RET_ALLOW}
	deny := bpf.RetConstant{Val: unix.SECCOMP_RET_ERRNO | uint32(unix.EPERM)}
	filter := []bpf.Instruction{
		bpf.LoadAbsolute{Off: archOffset, Size: 4},
		bpf.JumpIf{Cond: bpf.JumpEqual, Val: arch, SkipTrue: 1},
		deny,
		bpf.LoadAbsolute{Off: callOffset, Size: 4},
		// A filter cannot read the flags of clone3. ENOSYS makes the C library use clone.
		bpf.JumpIf{Cond: bpf.JumpEqual, Val: unix.SYS_CLONE3, SkipFalse: 1},
		bpf.RetConstant{Val: unix.SECCOMP_RET_ERRNO | uint32(unix.ENOSYS)},
	}
	for _, call := range allowedCalls {
		filter = append(filter, bpf.JumpIf{Cond: bpf.JumpEqual, Val: call, SkipFalse: 1}, allow)
	}
	for _, r := range rules() {
		body := []bpf.Instruction{bpf.LoadAbsolute{Off: argumentsOffset + 8*r.argument, Size: 4}}
		for _, value := range r.values {
			body = append(body, bpf.JumpIf{Cond: r.test, Val: value, SkipFalse: 1}, allow)
		}
		body = append(body, deny)
		filter = append(filter, bpf.JumpIf{Cond: bpf.JumpEqual, Val: r.call, SkipFalse: uint8(len(body))})
		filter = append(filter, body...)
	}
	return append(filter, deny)
}

// IgnoreMemoryLock makes every later call about RLIMIT_MEMLOCK succeed without effect. It is
// for libraries that insist on raising the limit, which needs CAP_SYS_RESOURCE and is
// unnecessary since Linux 5.11. The caller needs CAP_SYS_ADMIN.
func IgnoreMemoryLock() error {
	return installFilter(func(arch uint32) []bpf.Instruction {
		return []bpf.Instruction{
			bpf.LoadAbsolute{Off: archOffset, Size: 4},
			bpf.JumpIf{Cond: bpf.JumpEqual, Val: arch, SkipFalse: 5},
			bpf.LoadAbsolute{Off: callOffset, Size: 4},
			bpf.JumpIf{Cond: bpf.JumpEqual, Val: unix.SYS_PRLIMIT64, SkipFalse: 3},
			bpf.LoadAbsolute{Off: argumentsOffset + 8, Size: 4},
			bpf.JumpIf{Cond: bpf.JumpEqual, Val: unix.RLIMIT_MEMLOCK, SkipFalse: 1},
			bpf.RetConstant{Val: unix.SECCOMP_RET_ERRNO}, // error number 0
			bpf.RetConstant{Val: unix.SECCOMP_RET_ALLOW},
		}
	})
}

// installFilter applies a filter and the caller's no_new_privs bit to all threads.
func installFilter(build func(arch uint32) []bpf.Instruction) error {
	arch, ok := auditArch[runtime.GOARCH]
	if !ok {
		return fmt.Errorf("no seccomp filter for %s", runtime.GOARCH)
	}
	raw, err := bpf.Assemble(build(arch))
	if err != nil {
		return fmt.Errorf("assemble seccomp filter: %w", err)
	}
	filter := make([]unix.SockFilter, len(raw))
	for i, ins := range raw {
		filter[i] = unix.SockFilter{Code: ins.Op, Jt: ins.Jt, Jf: ins.Jf, K: ins.K}
	}
	program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	const flags = unix.SECCOMP_FILTER_FLAG_TSYNC | unix.SECCOMP_FILTER_FLAG_TSYNC_ESRCH
	if _, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, flags, uintptr(unsafe.Pointer(&program))); errno != 0 {
		return fmt.Errorf("install seccomp filter: %w", errno)
	}
	return nil
}
