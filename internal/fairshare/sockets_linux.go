package fairshare

import (
	"net"
	"os"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
)

// unsentBytes bounds what a socket queues beyond the data in flight. A smaller send buffer
// would also limit the throughput of long paths.
const unsentBytes = 256 << 10

// measureSocket returns the usage of conn, or false if it is closed.
func measureSocket(conn syscall.Conn) (usage socketUsage, open bool) {
	open = control(conn, func(fd uintptr) {
		var info [unix.SK_MEMINFO_VARS]uint32
		size := uint32(unsafe.Sizeof(info))
		// Every supported kernel has the option, for which package unix has no function.
		_, _, _ = unix.RawSyscall6(unix.SYS_GETSOCKOPT, fd, unix.SOL_SOCKET, unix.SO_MEMINFO, uintptr(unsafe.Pointer(&info)), uintptr(unsafe.Pointer(&size)), 0)
		usage.undelivered = int(info[unix.SK_MEMINFO_WMEM_QUEUED])
		usage.memory = usage.undelivered + int(info[unix.SK_MEMINFO_RMEM_ALLOC])
	})
	return usage, open
}

func limitUnsent(conn syscall.Conn) {
	control(conn, func(fd uintptr) {
		_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT, unsentBytes)
	})
}

// duplicate returns another descriptor of conn, or nil if the process has none left. It avoids
// [net.TCPConn.File], whose result would put the shared socket into blocking mode for a moment.
func duplicate(conn syscall.Conn) (dup tcpConn) {
	control(conn, func(fd uintptr) {
		copied, err := unix.FcntlInt(fd, unix.F_DUPFD_CLOEXEC, 0)
		if err != nil {
			return
		}
		file := os.NewFile(uintptr(copied), "socket")
		defer file.Close()
		adopted, _ := net.FileConn(file)
		dup = unwrapTCP(adopted)
	})
	return dup
}

// control calls f with the descriptor of conn, and reports whether that was open.
func control(conn syscall.Conn, f func(fd uintptr)) bool {
	raw, err := conn.SyscallConn()
	return err == nil && raw.Control(f) == nil
}
