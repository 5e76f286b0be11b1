package udp

import (
	"fmt"
	"os"
	"unsafe"

	"golang.org/x/sys/unix"
)

// The kernel's account of a socket's memory (SK_MEMINFO_ in linux/sock_diag.h): a
// number of 32 bits each, that of dropped datagrams at the end.
const (
	accounts       = 9
	accountDropped = 8
)

// Overrun returns how many datagrams a socket that Bind made has dropped because
// its buffer was full, in all processes.
func Overrun(f *os.File) (uint64, error) {
	rc, err := f.SyscallConn()
	if err != nil {
		return 0, err
	}
	var info [accounts]uint32
	size := uint32(unsafe.Sizeof(info))
	var errno unix.Errno
	err = rc.Control(func(fd uintptr) {
		_, _, errno = unix.Syscall6(unix.SYS_GETSOCKOPT, fd, unix.SOL_SOCKET, unix.SO_MEMINFO,
			uintptr(unsafe.Pointer(&info)), uintptr(unsafe.Pointer(&size)), 0)
	})
	if err != nil {
		return 0, err
	}
	if errno != 0 {
		return 0, fmt.Errorf("read what a socket has dropped: %w", errno)
	}
	return uint64(info[accountDropped]), nil
}
