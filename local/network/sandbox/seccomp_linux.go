package sandbox

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
)

// A call is a struct seccomp_notif, and a response a struct seccomp_notif_resp; see
// seccomp_unotify(2).
type (
	call struct {
		id     uint64
		thread uint32
		_      uint32
		number int32
		_      uint32
		_      uint64
		args   [6]uint64
	}
	response struct {
		id    uint64
		_     int64
		_     int32
		flags uint32
	}
)

// buildFilter returns a seccomp filter that reports bind, listen and connect, or the reason why
// they could not be served.
func buildFilter() (*unix.SockFprog, syscall.Errno) {
	arch, ok := map[string]uint32{"amd64": unix.AUDIT_ARCH_X86_64, "arm64": unix.AUDIT_ARCH_AARCH64}[runtime.GOARCH]
	if !ok {
		return nil, unix.ENOSYS
	}
	// pidfd_getfd is the youngest of the features, from Linux 5.6.
	if _, err := unix.PidfdGetfd(noFD, 0, 0); !errors.Is(err, unix.EBADF) {
		return nil, unix.ENOSYS
	}
	const (
		load        = unix.BPF_LD | unix.BPF_W | unix.BPF_ABS
		jumpIfEqual = unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K
		result      = unix.BPF_RET | unix.BPF_K

		numberOffset, archOffset = 0, 4 // in struct seccomp_data
	)
	program := []unix.SockFilter{
		{Code: load, K: archOffset},
		{Code: jumpIfEqual, K: arch, Jf: 4},
		{Code: load, K: numberOffset},
		{Code: jumpIfEqual, K: unix.SYS_BIND, Jt: 3},
		{Code: jumpIfEqual, K: unix.SYS_LISTEN, Jt: 2},
		{Code: jumpIfEqual, K: unix.SYS_CONNECT, Jt: 1},
		{Code: result, K: unix.SECCOMP_RET_ALLOW},
		{Code: result, K: unix.SECCOMP_RET_USER_NOTIF},
	}
	return &unix.SockFprog{Len: uint16(len(program)), Filter: &program[0]}, 0
}

// serveCalls answers the notifications of one filter until it has no process left or ctx
// is done. Each thread of those processes can have one call in progress.
func (s *Sandbox) serveCalls(ctx context.Context, notifications int) error {
	done, wake, err := os.Pipe()
	if err != nil {
		return err
	}
	defer done.Close()
	defer wake.Close()
	defer context.AfterFunc(ctx, func() { _ = wake.Close() })()
	var wg sync.WaitGroup
	defer wg.Wait()
	fds := []unix.PollFd{{Fd: int32(notifications), Events: unix.POLLIN}, {Fd: int32(done.Fd()), Events: unix.POLLIN}}
	for {
		if _, err := unix.Poll(fds, -1); errors.Is(err, unix.EINTR) {
			continue
		} else if err != nil {
			return os.NewSyscallError("poll", err)
		}
		if fds[1].Revents != 0 || fds[0].Revents&unix.POLLHUP != 0 {
			return nil
		}
		var c call
		if fds[0].Revents&unix.POLLIN == 0 || ioctl(notifications, unix.SECCOMP_IOCTL_NOTIF_RECV, unsafe.Pointer(&c)) != 0 {
			continue // a signal has interrupted the call or this thread
		}
		wg.Go(func() {
			v := s.serveCall(ctx, c)
			// This fails if the thread has been killed.
			for interrupted := true; interrupted; {
				interrupted = ioctl(notifications, unix.SECCOMP_IOCTL_NOTIF_SEND, unsafe.Pointer(&v)) == unix.EINTR
			}
		})
	}
}

func ioctl(fd int, request uintptr, arg unsafe.Pointer) syscall.Errno {
	_, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(fd), request, uintptr(arg))
	return errno
}

// serveCall updates the mirror if the call depends on it. Even if that fails, the kernel
// then runs the call as usual, and the periodic update follows.
func (s *Sandbox) serveCall(ctx context.Context, c call) response {
	switch c.number {
	case unix.SYS_BIND:
		addr := readAddress(c)
		if addr.Port() != 0 {
			_ = s.mirror.update() // a proxy may still have the port, for a listener that has closed
		}
		if addr.IsValid() {
			s.mirror.expectChange() // a UDP socket needs no further call
		}
	case unix.SYS_LISTEN:
		s.mirror.expectChange()
		pid := findProcess(c.thread)
		if _, watched := s.servers.LoadOrStore(pid, nil); !watched {
			s.wg.Go(func() {
				awaitExit(ctx, pid)
				_ = s.mirror.update() // frees its ports on the host
				s.servers.Delete(pid)
			})
		}
		if listenFor(pid, c) {
			_ = s.mirror.update()
			return response{id: c.id}
		}
	case unix.SYS_CONNECT:
		to := readAddress(c)
		isLocal := to.Addr().IsLoopback() || to.Addr().IsUnspecified()
		if isLocal && (s.mirror.isStale() || !s.mirror.accepts(endpoint{"tcp", to})) {
			_ = s.mirror.update()
		}
	}
	return response{id: c.id, flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
}

// findProcess returns the ID of a thread's process, or 0 if the thread is gone.
func findProcess(thread uint32) (pid int) {
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", thread))
	_, rest, _ := strings.Cut(string(status), "\nTgid:")
	_, _ = fmt.Sscan(rest, &pid)
	return pid
}

// awaitExit returns when a process has exited or cannot be watched, or ctx is done.
func awaitExit(ctx context.Context, pid int) {
	fd, err := unix.PidfdOpen(pid, 0)
	if err != nil {
		return
	}
	_ = unix.SetNonblock(fd, true) // if this fails, so does Read
	process := os.NewFile(uintptr(fd), "pidfd")
	defer process.Close()
	defer context.AfterFunc(ctx, func() { _ = process.Close() })()
	if raw, err := process.SyscallConn(); err == nil {
		_ = raw.Read(func(fd uintptr) bool {
			ready, _ := unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}, 0)
			return ready > 0
		})
	}
}

// listenFor makes a call of listen on behalf of its thread, because a notification comes
// before the call and the port is known only after it. It reports whether that succeeded.
func listenFor(pid int, c call) bool {
	process, err := unix.PidfdOpen(pid, 0)
	if err != nil {
		return false
	}
	defer unix.Close(process)
	fd, err := unix.PidfdGetfd(process, int(int32(c.args[0])), 0)
	if err != nil {
		return false
	}
	defer unix.Close(fd)
	// A Unix socket would record this process as its owner.
	domain, _ := unix.GetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_DOMAIN)
	return (domain == unix.AF_INET || domain == unix.AF_INET6) && unix.Listen(fd, int(int32(c.args[1]))) == nil
}

// readAddress returns the address in a call of bind or connect. It is invalid unless that is
// an IP address.
func readAddress(c call) netip.AddrPort {
	var raw [unix.SizeofSockaddrInet6]byte
	local := []unix.Iovec{{Base: &raw[0]}}
	local[0].SetLen(len(raw))
	remote := []unix.RemoteIovec{{Base: uintptr(c.args[1]), Len: min(int(uint16(c.args[2])), len(raw))}}
	if _, err := unix.ProcessVMReadv(int(c.thread), local, remote, 0); err != nil {
		return netip.AddrPort{}
	}
	var ip netip.Addr
	switch binary.NativeEndian.Uint16(raw[:]) {
	case unix.AF_INET:
		ip = netip.AddrFrom4([4]byte(raw[4:]))
	case unix.AF_INET6:
		ip = netip.AddrFrom16([16]byte(raw[8:])).Unmap()
	}
	return netip.AddrPortFrom(ip, binary.BigEndian.Uint16(raw[2:]))
}
