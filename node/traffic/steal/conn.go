//go:build linux

package steal

import (
	"errors"
	"net"
	"net/netip"

	"golang.org/x/sys/unix"

	"trivet/internal/sys/sockutil"
	"trivet/node/traffic/sourceip"
	"trivet/tunnel"
)

// ErrNoPort reports that a pod has no source port left for a connection to its application.
var ErrNoPort = errors.New("no free source port")

// App is a connection to the application.
type App struct {
	Conn net.Conn
	// SourceErr is nil if the application sees the original source address, and
	// otherwise gives the reason.
	SourceErr *sourceip.Error
}

// An ExistingConn is an inbound connection of the application that was not stolen.
type ExistingConn struct {
	// From is the caller and To the original destination.
	From, To netip.AddrPort
	// Cookie is the SO_COOKIE of the socket that has accepted the connection.
	Cookie uint64
	// Queued is set if the connection is still in an accept queue, which may be that
	// of the backend.
	Queued bool
	// Reset resets the connection at both ends.
	Reset func() error
	// Dup returns a new descriptor of that socket, or os.ErrClosed.
	Dup func() (fd int, err error)
}

// DescribeConn returns the ExistingConn for a connection that this process passes to the
// application.
func DescribeConn(c *net.TCPConn, to netip.AddrPort) ExistingConn {
	return ExistingConn{
		From: SourceAddr(c), To: to, Cookie: sockutil.Cookie(c),
		Reset: func() error { tunnel.Reset(c); return nil },
		Dup:   func() (int, error) { return sockutil.Dup(c) },
	}
}

// Disown makes [Backend.ExistingConns] list a stolen connection that no longer follows the pod's intercepts, in this
// process and in the next. The kernel holds the mark: an option that has no effect on a connected socket.
func Disown(c net.Conn) {
	// This fails only if c is closed or no socket.
	_ = sockutil.WithFD(c, func(fd int) error { return unix.SetsockoptInt(fd, unix.IPPROTO_IP, unix.IP_BIND_ADDRESS_NO_PORT, 1) })
}

// SourceAddr returns the remote address of c, or the zero value if c is not TCP.
func SourceAddr(c net.Conn) netip.AddrPort { return addrPort(c.RemoteAddr()) }

// OriginalDst returns the address that the peer of a stolen connection dialed, or
// the zero value if c is not TCP.
func OriginalDst(c net.Conn) netip.AddrPort { return addrPort(c.LocalAddr()) }

func addrPort(addr net.Addr) netip.AddrPort {
	a, ok := addr.(*net.TCPAddr)
	if !ok {
		return netip.AddrPort{}
	}
	ap := a.AddrPort()
	// A dual-stack listener reports IPv4 addresses in mapped form.
	return netip.AddrPortFrom(ap.Addr().Unmap(), ap.Port())
}

// WithOriginalDst wraps c so that its LocalAddr is dst.
func WithOriginalDst(c *net.TCPConn, dst net.Addr) net.Conn {
	return &stolenConn{TCPConn: c, local: dst}
}

// Unwrap undoes WithOriginalDst.
func Unwrap(c net.Conn) net.Conn {
	if s, ok := c.(*stolenConn); ok {
		return s.TCPConn
	}
	return c
}

// stolenConn overrides LocalAddr. Embedding the TCPConn keeps CloseWrite and
// SyscallConn available.
type stolenConn struct {
	*net.TCPConn
	local net.Addr
}

// LocalAddr returns the original destination.
func (c *stolenConn) LocalAddr() net.Addr { return c.local }
