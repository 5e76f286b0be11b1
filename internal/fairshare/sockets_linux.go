package fairshare

import (
	"errors"
	"net"
	"os"
	"strconv"
	"strings"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
)

// unsentBytes bounds what a socket queues beyond the data in flight. A smaller send buffer
// would also limit the throughput of long paths.
const unsentBytes = 256 << 10

// measureSocket returns the usage of conn, or false if it is closed.
func measureSocket(conn syscall.Conn) (usage socketUsage, open bool) {
	open = control(conn, func(fd uintptr) { usage = measureDescriptor(fd) })
	return usage, open
}

func measureDescriptor(fd uintptr) (usage socketUsage) {
	var info [unix.SK_MEMINFO_VARS]uint32
	size := uint32(unsafe.Sizeof(info))
	// Every supported kernel has the option, for which package unix has no function.
	_, _, _ = unix.RawSyscall6(unix.SYS_GETSOCKOPT, fd, unix.SOL_SOCKET, unix.SO_MEMINFO, uintptr(unsafe.Pointer(&info)), uintptr(unsafe.Pointer(&size)), 0)
	usage.undelivered = int(info[unix.SK_MEMINFO_WMEM_QUEUED])
	usage.memory = usage.undelivered + int(info[unix.SK_MEMINFO_RMEM_ALLOC])
	return usage
}

// SocketMemory returns the bytes that the buffers of a socket take in the kernel, including
// data that has arrived out of order.
func SocketMemory(fd uintptr) int { return measureDescriptor(fd).memory }

// machineTCPBytes returns the memory of the TCP sockets in all network namespaces, or 0 if that
// is unknown.
func machineTCPBytes() int {
	stat, _ := os.ReadFile("/proc/net/sockstat")
	_, rest, _ := strings.Cut(string(stat), " mem ") // the first is in the line for TCP
	field, _, _ := strings.Cut(rest, "\n")
	pages, _ := strconv.Atoi(field)
	return pages * os.Getpagesize()
}

// resetsOnClose reports whether closing conn discards its data.
func resetsOnClose(conn syscall.Conn) (resets bool) {
	control(conn, func(fd uintptr) {
		linger, err := unix.GetsockoptLinger(int(fd), unix.SOL_SOCKET, unix.SO_LINGER)
		resets = err == nil && linger.Onoff != 0 && linger.Linger == 0
	})
	return resets
}

func hasUnsent(conn syscall.Conn) bool {
	var n int
	control(conn, func(fd uintptr) { n, _ = unix.IoctlGetInt(int(fd), unix.SIOCOUTQNSD) })
	return n > 0
}

func hasReceivedFIN(conn syscall.Conn) (received bool) {
	control(conn, func(fd uintptr) {
		poll := []unix.PollFd{{Fd: int32(fd), Events: unix.POLLRDHUP}}
		for {
			if _, err := unix.Poll(poll, 0); !errors.Is(err, unix.EINTR) {
				break
			}
		}
		received = poll[0].Revents&unix.POLLRDHUP != 0
	})
	return received
}

func lockReadBuffer(conn syscall.Conn, locked bool) {
	var locks int
	if locked {
		locks = unix.SOCK_RCVBUF_LOCK
	}
	control(conn, func(fd uintptr) { _ = unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_BUF_LOCK, locks) })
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
