//go:build linux

package steal

import (
	"context"
	"syscall"

	"golang.org/x/sys/unix"

	"trivet/internal/sys/sockutil"
)

const (
	// minAppWindow and maxAppWindow bound the bytes that a connection to the application may have in flight. It
	// crosses only the loopback device, so a small window is fast enough.
	minAppWindow, maxAppWindow = 32 << 10, 256 << 10
	// appSegmentSize replaces the 64 KiB of that device, in bytes. The kernel counts a segment as the next
	// power of two, after adding some hundred bytes.
	appSegmentSize = 7000
)

// callerKey is the context key of the connection on whose behalf a [DialQueue] dials.
type callerKey struct{}

// LimitBuffers fits the kernel's buffers to the window of the caller for which a [DialQueue] has made ctx. app is
// about to connect to the application.
//
// The application's send buffer grows with the size of its segments, and with what the node takes from it. With the
// defaults, a download that nobody reads would hold megabytes more than it does without the node.
func LimitBuffers(ctx context.Context, app syscall.RawConn) {
	// Without a caller that is an open TCP socket, the defaults do no harm.
	_ = sockutil.WithFD(ctx.Value(callerKey{}), func(caller int) error {
		info, err := unix.GetsockoptTCPInfo(caller, unix.IPPROTO_TCP, unix.TCP_INFO)
		if err != nil {
			return err
		}
		window := min(max(int(info.Snd_wnd), minAppWindow), maxAppWindow)
		_ = unix.SetsockoptInt(caller, unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT, window/4)
		return app.Control(func(fd uintptr) {
			_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_MAXSEG, appSegmentSize)
			_ = unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_RCVBUF, window/2) // which the kernel doubles
		})
	})
}
