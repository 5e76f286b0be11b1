//go:build linux

package udp

import (
	"fmt"
	"os"
	"unsafe"

	"golang.org/x/sys/unix"

	"trivet/internal/sys/sockutil"
)

// SK_MEMINFO_VARS and SK_MEMINFO_DROPS from linux/sock_diag.h.
const (
	memInfoVars  = 9
	memInfoDrops = 8
)

// Overrun returns the number of datagrams that a socket from Bind has dropped
// because its buffer was full.
func Overrun(f *os.File) (uint64, error) {
	var info [memInfoVars]uint32
	size := uint32(unsafe.Sizeof(info))
	err := sockutil.WithFD(f, func(fd int) error {
		_, _, errno := unix.Syscall6(unix.SYS_GETSOCKOPT, uintptr(fd), unix.SOL_SOCKET, unix.SO_MEMINFO,
			uintptr(unsafe.Pointer(&info)), uintptr(unsafe.Pointer(&size)), 0)
		if errno != 0 {
			return fmt.Errorf("get SO_MEMINFO: %w", errno)
		}
		return nil
	})
	return uint64(info[memInfoDrops]), err
}
