package steal

import (
	"context"
	"net"
	"net/netip"
	"time"

	"trivet/node/traffic/udp"
)

// Backend names, as used in the configuration and in status output.
const (
	NameSkLookup = "sk_lookup"
	NameNFTables = "nftables"
	NameProxy    = "proxy"
)

// A Backend steals the traffic of one pod. It is safe for concurrent use.
type Port interface {
	// Listener returns the listener for stolen connections, whose LocalAddr is their
	// original destination. Every call returns the same listener.
	Listener() net.Listener
	// Arm starts stealing new connections that match the key. It is idempotent.
	Arm(Key) error
	// Disarm undoes Arm and is idempotent. Connections stolen earlier may still
	// arrive on Listener.
	Disarm(Key) error
	// ArmedKeys returns the armed keys in any order, including those armed by other
	// processes.
	ArmedKeys() ([]Key, error)
	// DialApp connects to the application that serves dst, preserving the source
	// address if possible. The connection is never stolen.
	DialApp(ctx context.Context, dst, source netip.AddrPort) (App, error)
	// CheckSourceIP returns an error if DialApp could not preserve source addresses
	// for an application listening at dst.
	CheckSourceIP(dst netip.AddrPort) error
	// ExistingConns lists the inbound connections that the application itself has on
	// port.
	ExistingConns(port uint16) ([]ExistingConn, error)
	// Datagrams returns the socket for stolen UDP traffic, or nil if UDP is
	// unsupported. The backend owns it.
	Datagrams() Datagrams
}

// Datagrams receives a pod's stolen datagrams and sends replies. See udp.Socket.
type Datagrams interface {
	udp.Transport
	// SetReadDeadline sets the deadline for Receive.
	SetReadDeadline(time.Time) error
	// DialApp returns a socket connected to the application at dst. Its datagrams
	// have dst's IP address as their source and are never stolen.
	DialApp(ctx context.Context, dst netip.AddrPort) (net.Conn, error)
}

// Backend is a Port with what the process that owns it needs.
type Backend interface {
	Port
	// Name returns one of the Name constants.
	Name() string
	// Beat records a heartbeat. While the heartbeat is stale, new connections go to
	// the application.
	Beat() error
	// Stats returns the backend's counters.
	Stats() (Stats, error)
	// Yield stops accepting in this process without disarming, so that another
	// process with the same descriptors can take over. Listener returns the
	// connections already accepted and then net.ErrClosed.
	Yield() error
	// Drain waits, after Yield, until the connections that the backend proxies itself
	// have closed or ctx is done.
	Drain(context.Context)
	// Close releases this process's resources.
	Close() error
}

var (
	_ Backend = (*Worker)(nil)
	_ Backend = (*Redirected)(nil)
	_ Backend = (*Proxy)(nil)
)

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
