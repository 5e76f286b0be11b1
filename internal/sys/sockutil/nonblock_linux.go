// This file makes system calls on non-blocking Unix descriptors. The calls
// retry after EINTR and return 0 with any error.
//
// On Linux they bypass the Go scheduler. An ordinary call wakes the runtime's monitor
// thread in an idle process, which costs more than forwarding a small message.

package sockutil

import (
	"unsafe"

	"golang.org/x/sys/unix"
)

// ReadNonblocking reads from a socket. Unlike read(2), recv(2) skips the checks of the file layer.
func ReadNonblocking(fd int, p []byte) (int, error) { return transfer(unix.SYS_RECVFROM, fd, p) }

// WriteNonblocking writes to a socket.
func WriteNonblocking(fd int, p []byte) (int, error) { return transfer(unix.SYS_SENDTO, fd, p) }

func transfer(trap uintptr, fd int, p []byte) (int, error) {
	for {
		n, _, errno := unix.RawSyscall6(trap, uintptr(fd), uintptr(unsafe.Pointer(unsafe.SliceData(p))), uintptr(len(p)), 0, 0, 0)
		if errno != unix.EINTR {
			return result(n, errno)
		}
	}
}

// SpliceNonblocking moves up to size bytes with splice(2). One descriptor must be a pipe.
func SpliceNonblocking(from, to, size int) (int, error) {
	for {
		n, _, errno := unix.RawSyscall6(unix.SYS_SPLICE, uintptr(from), 0, uintptr(to), 0, uintptr(size),
			unix.SPLICE_F_MOVE|unix.SPLICE_F_NONBLOCK)
		if errno != unix.EINTR {
			return result(n, errno)
		}
	}
}

func result(n uintptr, errno unix.Errno) (int, error) {
	if errno != 0 {
		return 0, errno
	}
	return int(n), nil
}
