package steal

import (
	"context"
	"net"
	"net/netip"
	"time"

	"trivet/node/traffic/udp"
)

// Names of the backends, as status shows them.
const (
	// NameSkLookup is the Worker's.
	NameSkLookup = "sk_lookup"
	// NameNFTables is the Redirected's.
	NameNFTables = "nftables"
	// NameProxy is the Proxy's.
	NameProxy = "proxy"
)

// Port is what an agent needs of a backend to steal from one pod.
type Port interface {
	// Listener gives the stolen connections. Their LocalAddr is the original
	// destination. It is the same listener at every call; closing it ends the
	// stealing of this Port.
	Listener() net.Listener
	// Arm starts stealing new connections of the key. Arming twice is no
	// error.
	Arm(Key) error
	// Disarm stops stealing new connections of the key. Those stolen before
	// may still come from Listener. Disarming what is not armed is no error.
	Disarm(Key) error
	// ArmedKeys returns what is armed, in no order, also by a process before
	// this one.
	ArmedKeys() ([]Key, error)
	// DialApp connects to the app that would have had a visitor's connection to
	// dst, and shows it the visitor's address if that can be. Such a connection is
	// never stolen.
	DialApp(ctx context.Context, dst, visitor netip.AddrPort) (App, error)
	// HidesVisitors says why the app at dst would not see the visitors' addresses;
	// nil: it sees them, or there is no app.
	HidesVisitors(dst netip.AddrPort) error
	// Visits lists the connections that visitors have with the app itself, on one
	// of its ports.
	Visits(port uint16) ([]Visit, error)
	// Datagrams gives the stolen datagrams, and nil where none can be stolen. It
	// is the same at every call, and belongs to the Port.
	Datagrams() Datagrams
}

// Datagrams are the stolen datagrams of a pod. What it does is said at
// datagram.Socket.
type Datagrams interface {
	udp.Wire
	// SetReadDeadline ends a Receive that waits until then.
	SetReadDeadline(time.Time) error
	// DialApp makes a socket whose datagrams go to the app that would have had
	// those to dst, and are never stolen. The app sees them come from dst's
	// address.
	DialApp(ctx context.Context, dst netip.AddrPort) (net.Conn, error)
}

// Backend is a Port with what the process that owns it needs.
type Backend interface {
	Port
	// Name is one of the names above.
	Name() string
	// Beat says that the process serves now. While it is not called for
	// Options.StaleAfter, new connections go to the app.
	Beat() error
	// Stats returns what became of connections so far.
	Stats() (Stats, error)
	// Yield ends the taking of connections and datagrams here, for a process that
	// has the same descriptors: nothing is disarmed, and nobody is refused. Listener
	// gives what was taken, and ends.
	Yield() error
	// Drain waits, after Yield, until nothing is left that the backend itself passes
	// to the app, or until ctx ends.
	Drain(context.Context)
	// Close ends the use of the backend in this process.
	Close() error
}

var (
	_ Backend = (*Worker)(nil)
	_ Backend = (*Redirected)(nil)
	_ Backend = (*Proxy)(nil)
)

// VisitorOf returns the address of who has made a stolen connection, or the zero
// AddrPort when the connection is not TCP.
func VisitorOf(c net.Conn) netip.AddrPort { return addrPort(c.RemoteAddr()) }

// OriginalDst returns the address that the visitor of a stolen connection
// dialled, or the zero AddrPort when the connection is not TCP.
func OriginalDst(c net.Conn) netip.AddrPort { return addrPort(c.LocalAddr()) }

func addrPort(addr net.Addr) netip.AddrPort {
	a, ok := addr.(*net.TCPAddr)
	if !ok {
		return netip.AddrPort{}
	}
	ap := a.AddrPort()
	// A listener for both families gives IPv4 addresses in their mapped form.
	return netip.AddrPortFrom(ap.Addr().Unmap(), ap.Port())
}
