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

// maxPortAttempts limits the source ports tried per connection. Ports are used
// round-robin, so more attempts would rarely help.
const maxPortAttempts = 16

// errPortInUse reports a collision with another connection's addresses.
var errPortInUse = errors.New("no free source port")

// Dial connects to app from inside the pod, so that the application sees original
// as the peer address. If that is impossible it returns an *Error without having
// connected.
//
// Dial chooses the source port itself, because the mapping must exist before the
// application can accept.
func (r *Rewriter) Dial(ctx context.Context, app, original netip.AddrPort) (net.Conn, error) {
	if app.Addr().Is4() != original.Addr().Is4() {
		return nil, newError(ReasonUnsupported, fmt.Errorf("%v and %v have different address families", original, app))
	}
	for range maxPortAttempts {
		conn, err := r.tryDial(ctx, app, original)
		if err == nil || !errors.Is(err, errPortInUse) {
			return conn, err
		}
	}
	return nil, newError(ReasonLimit, errPortInUse)
}

func (r *Rewriter) tryDial(ctx context.Context, app, original netip.AddrPort) (net.Conn, error) {
	source := netip.AddrPortFrom(app.Addr(), r.ports.next())
	key := connectionOf(source, app)
	mapped := false
	conn, err := netns.Dial(ctx, r.ns, "tcp", app.String(), func(_, _ string, c syscall.RawConn) error {
		if mapped {
			return errPortInUse // net.Dialer retries EADDRNOTAVAIL, which cannot help here
		}
		if err := bind(c, source); err != nil {
			return err
		}
		err := r.addMapping(key, original)
		mapped = err == nil
		return err
	})
	if err != nil {
		if mapped {
			r.removeMapping(key)
		}
		// After a successful bind, this means that the addresses are in TIME_WAIT.
		if mapped && errors.Is(err, unix.EADDRNOTAVAIL) {
			err = errPortInUse
		}
		return nil, err
	}
	return &mappedConn{TCPConn: conn.(*net.TCPConn), removeMapping: sync.OnceFunc(func() { r.removeMapping(key) })}, nil
}

// bind binds the socket to source with SO_REUSEADDR.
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
		return errPortInUse
	}
	if bindErr != nil {
		return fmt.Errorf("bind source %v: %w", source, bindErr)
	}
	return nil
}

// mappedConn removes its mapping when it is closed.
type mappedConn struct {
	*net.TCPConn
	removeMapping func()
}

// Close closes the connection.
func (c *mappedConn) Close() error {
	defer c.removeMapping()
	return c.TCPConn.Close()
}

// A portRange cycles through the upper half of a pod's ephemeral ports. The lower
// half is left to the application, because connect skips explicitly bound ports,
// even in TIME_WAIT.
type portRange struct {
	first, count uint32
	last         atomic.Uint32
}

// read initializes p from the ip_local_port_range of ns.
func (p *portRange) read(ns *netns.Handle) error {
	return ns.Do(func() error {
		const path = "/proc/sys/net/ipv4/ip_local_port_range"
		text, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		var first, last uint32
		if _, err := fmt.Sscan(string(text), &first, &last); err != nil || first == 0 || last < first || last > 65535 {
			return fmt.Errorf("parse %s: invalid range %q: %w", path, text, err)
		}
		p.count = (last - first + 2) / 2
		p.first = last - p.count + 1
		p.last.Store(rand.Uint32())
		return nil
	})
}

func (p *portRange) next() uint16 { return uint16(p.first + p.last.Add(1)%p.count) }
