//go:build linux

package steal

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"time"

	"trivet/node/traffic/udp"
)

// Backend names, as used in the configuration and in status output.
const (
	NameSkLookup = "sk_lookup"
	NameProxy    = "proxy"
)

// HeartbeatInterval is the time between the heartbeats of the traffic process.
const HeartbeatInterval = 100 * time.Millisecond

// DefaultStaleAfter is the heartbeat age at which new connections go to the
// application. Heartbeats should be at least four times as frequent.
const DefaultStaleAfter = 500 * time.Millisecond

// Options configures the attachment of the sk_lookup backend.
type Options struct {
	// StaleAfter is the heartbeat age at which sk_lookup stops stealing. Zero means
	// DefaultStaleAfter.
	StaleAfter time.Duration
	// AllowHost permits attaching to the host's network namespace, where a wildcard
	// key affects every process.
	AllowHost bool
}

// A Backend steals the traffic of one pod. It is safe for concurrent use.
type Backend interface {
	// Listener returns the listener for stolen connections, whose LocalAddr is their
	// original destination. Every call returns the same listener. It outlasts [ErrNotStolen].
	Listener() net.Listener
	// Arm starts stealing new connections that match the key. It is idempotent.
	Arm(Key) error
	// Disarm undoes Arm and is idempotent. Connections stolen earlier may still
	// arrive on Listener.
	Disarm(Key) error
	// Bypass leaves the key's connections to the application but counts them, until
	// Arm or Disarm is called.
	Bypass(Key) error
	// Passed returns a wrapping count of the connections, or datagrams, that matched
	// an armed or bypassed key but were not stolen. Disarm resets it.
	Passed(Key) (uint32, error)
	// ArmedKeys returns the armed and bypassed keys in any order, including the keys of
	// other processes.
	ArmedKeys() ([]Key, error)
	// DialApp connects to the application that serves dst, preserving the source
	// address if possible. The connection is never stolen, and never reaches a
	// listener that source could not have reached itself.
	DialApp(ctx context.Context, dst, source netip.AddrPort) (App, error)
	// CheckSourceIP returns an error if DialApp could not preserve source addresses.
	CheckSourceIP() error
	// ExistingConns lists the inbound connections that the application itself has on
	// port, and those after [Disown].
	ExistingConns(port uint16) ([]ExistingConn, error)
	// Datagrams returns the socket for stolen UDP traffic, or nil if UDP is
	// unsupported. The backend owns it.
	Datagrams() Datagrams

	// Name returns one of the Name constants.
	Name() string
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

// Datagrams receives a pod's stolen datagrams and sends replies. See udp.Socket.
type Datagrams interface {
	udp.Transport
	// SetReadDeadline sets the deadline for Receive.
	SetReadDeadline(time.Time) error
	// DialApp returns a socket connected to the application at dst. Its datagrams
	// have dst's IP address as their source and are never stolen.
	DialApp(ctx context.Context, dst netip.AddrPort) (net.Conn, error)
}

// DisarmAll disarms every key of b, including keys armed by another process.
func DisarmAll(b Backend) error {
	keys, err := b.ArmedKeys()
	errs := []error{err}
	for _, k := range keys {
		errs = append(errs, b.Disarm(k))
	}
	return errors.Join(errs...)
}
