package tunnel

import (
	"net"

	"golang.org/x/sys/unix"

	"trivet/internal/sys/sockutil"
)

// unsentBytes bounds the data that a socket queues beyond the data in flight. A smaller send buffer
// would also limit the throughput of long paths.
const unsentBytes = 256 << 10

// LimitUnsent makes writes to c wait for a slow reader before the kernel has queued megabytes
// for it. It does nothing unless c is a TCP connection.
func LimitUnsent(c net.Conn) { LimitUnsentTo(c, unsentBytes) }

// LimitUnsentTo is like [LimitUnsent] with another number of bytes.
func LimitUnsentTo(c net.Conn, bytes int) {
	// This fails only if c is closed or not a TCP socket.
	_ = sockutil.WithFD(innermost(c), func(fd int) error { return unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT, bytes) })
}
