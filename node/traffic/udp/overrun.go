//go:build linux

package udp

import (
	"fmt"
	"os"
	"unsafe"

	"golang.org/x/sys/unix"
)

// SK_MEMINFO_VARS and SK_MEMINFO_DROPS from linux/sock_diag.h.
const (
	memInfoVars  = 9
	memInfoDrops = 8
)

// Overrun returns the number of datagrams that a socket from Bind has dropped
// because its buffer was full.
func Overrun(f *os.File) (uint64, error) {
	rc, err := f.SyscallConn()
	if err != nil {
		return 0, err
	}
	var info [memInfoVars]uint32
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
		return 0, fmt.Errorf("get SO_MEMINFO: %w", errno)
	}
	return uint64(info[memInfoDrops]), nil
}
