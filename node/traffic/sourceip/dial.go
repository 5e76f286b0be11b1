package sourceip

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"sync"
	"sync/atomic"
	"syscall"

	"golang.org/x/sys/unix"

	"trivet/internal/netns"
)

// attempts is how many source ports are tried for one connection. The next ones are
// those that were used longest ago, so that more would hardly help.
const attempts = 16

// errTaken says that the connection would have the addresses of another one.
var errTaken = errors.New("all source ports that were tried are taken")

// Dial connects from the pod to an address of its own, where the app sees the
// visitor as its peer. The error is a *Hidden if it would not; nothing has reached
// the app then.
//
// The source port has to be known before the app can accept, so that it is chosen
// here and not by connect.
func (n *Names) Dial(ctx context.Context, app, visitor netip.AddrPort) (net.Conn, error) {
	if app.Addr().Is4() != visitor.Addr().Is4() {
		return nil, hidden(ReasonUnsupported, fmt.Errorf("%v and %v are of different families", visitor, app))
	}
	for range attempts {
		conn, err := n.attempt(ctx, app, visitor)
		if err == nil || !errors.Is(err, errTaken) {
			return conn, err
		}
	}
	return nil, hidden(ReasonLimit, errTaken)
}

func (n *Names) attempt(ctx context.Context, app, visitor netip.AddrPort) (net.Conn, error) {
	source := netip.AddrPortFrom(app.Addr(), n.ports.next())
	ours := connectionOf(source, app)
	named := false
	conn, err := netns.Dial(ctx, n.ns, "tcp", app.String(), func(_, _ string, c syscall.RawConn) error {
		if named {
			return errTaken // the dialer tries again what cannot be
		}
		if err := bind(c, source); err != nil {
			return err
		}
		err := n.name(ours, visitor)
		named = err == nil
		return err
	})
	if err != nil {
		if named {
			n.forget(ours)
		}
		// Bound, it can only be that there has just been such a connection.
		if named && errors.Is(err, unix.EADDRNOTAVAIL) {
			err = errTaken
		}
		return nil, err
	}
	return &namedConn{TCPConn: conn.(*net.TCPConn), forget: sync.OnceFunc(func() { n.forget(ours) })}, nil
}

// bind gives a socket its address and port. Others may have the port, for other
// connections.
func bind(c syscall.RawConn, source netip.AddrPort) error {
	sa, err := netns.Sockaddr(source)
	if err != nil {
		return err
	}
	var bindErr error
	if err := c.Control(func(fd uintptr) {
		if bindErr = unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_REUSEADDR, 1); bindErr == nil {
			bindErr = unix.Bind(int(fd), sa)
		}
	}); err != nil {
		return err
	}
	if errors.Is(bindErr, unix.EADDRINUSE) {
		return errTaken
	}
	if bindErr != nil {
		return fmt.Errorf("bind source %v: %w", source, bindErr)
	}
	return nil
}

// namedConn is a connection whose visitor is forgotten when it is closed.
type namedConn struct {
	*net.TCPConn
	forget func()
}

// Close closes the connection.
func (c *namedConn) Close() error {
	defer c.forget()
	return c.TCPConn.Close()
}

// ports goes round the upper half of the source ports that a pod has. The lower one
// stays the app's: connect does not choose a port that somebody has bound, not even for
// the minute after its connection has ended.
type ports struct {
	first, count uint32
	last         atomic.Uint32
}

// read finds the ports.
func (p *ports) read(ns *netns.Handle) error {
	return ns.Do(func() error {
		const path = "/proc/sys/net/ipv4/ip_local_port_range"
		text, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		var first, last uint32
		if _, err := fmt.Sscan(string(text), &first, &last); err != nil || first == 0 || last < first || last > 65535 {
			return fmt.Errorf("%s says %q: %w", path, text, err)
		}
		p.count = (last - first + 2) / 2
		p.first = last - p.count + 1
		p.last.Store(rand.Uint32())
		return nil
	})
}

func (p *ports) next() uint16 { return uint16(p.first + p.last.Add(1)%p.count) }
