//go:build linux

package sklookup

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/runtime/progress"
	"trivet/internal/sys/netns"
	"trivet/internal/sys/sockutil"
	"trivet/node/traffic/sniff"
	"trivet/node/traffic/sourceip"
	"trivet/node/traffic/steal"
)

const (
	// The source ports tried per connection in each half of the range. Ports are used
	// round-robin, so more attempts would rarely help.
	upperAttempts, lowerAttempts = 16, 48
	// exhaustedTime is how long no port is tried after all attempts have failed.
	exhaustedTime = 100 * time.Millisecond
	// acceptGrace is how long the caller of a closed connection stays known, if the application may
	// not have accepted it.
	acceptGrace = 2 * time.Minute
)

// An exemptFunc keeps a connection that is about to be made from being stolen.
// undo is called when the connection is closed.
type exemptFunc func(src, dst netip.AddrPort) (undo func(), err error)

// DialApp implements steal.Backend.
func (p *podNetwork) DialApp(ctx context.Context, dst, from netip.AddrPort) (steal.App, error) {
	dst = netip.AddrPortFrom(dst.Addr().Unmap(), dst.Port())
	switch {
	case !dst.IsValid() || dst.Port() == 0 || dst.Addr().IsUnspecified():
		return steal.App{}, fmt.Errorf("dial application at %v: invalid address", dst)
	case dst.Addr().IsLoopback() && !from.Addr().IsLoopback():
		// A NAT rule can redirect such a packet before routing would have dropped it.
		return steal.App{}, fmt.Errorf("dial application at %v: not reachable from %v", dst, from)
	}
	app, err := p.dialAs(ctx, dst, from)
	if other, ok := otherLocalhost[dst.Addr()]; ok && errors.Is(err, unix.ECONNREFUSED) {
		// Had the node not accepted, a caller of "localhost" would have tried both.
		app, err = p.dialAs(ctx, netip.AddrPortFrom(other, dst.Port()), netip.AddrPortFrom(other, from.Port()))
	}
	if err != nil {
		return app, fmt.Errorf("dial application at %v: %w", dst, err)
	}
	return app, nil
}

var (
	localhost4     = netip.AddrFrom4([4]byte{127, 0, 0, 1})
	otherLocalhost = map[netip.Addr]netip.Addr{localhost4: netip.IPv6Loopback(), netip.IPv6Loopback(): localhost4}
)

// dialAs connects to dst with from as the apparent source. It chooses the source port itself,
// because the exemption and the address mapping must exist before the handshake.
func (p *podNetwork) dialAs(ctx context.Context, dst, from netip.AddrPort) (steal.App, error) {
	return p.tryPorts(func(port uint16) (steal.App, error) { return p.dialFromPort(ctx, port, dst, from) })
}

// tryPorts calls dial with a few source ports, until one is not in use.
//
// The lower half of the ephemeral ports is the last resort. The application needs it,
// because connect skips explicitly bound ports, even in TIME_WAIT.
func (p *podNetwork) tryPorts(dial func(port uint16) (steal.App, error)) (steal.App, error) {
	if at := p.lowerPorts.exhaustedAt.Load(); at != nil && time.Since(*at) < exhaustedTime {
		return steal.App{}, steal.ErrNoPort
	}
	for attempt := range upperAttempts + min(lowerAttempts, p.lowerPorts.count) {
		ports := p.upperPorts
		if attempt >= upperAttempts {
			ports = p.lowerPorts
		}
		if app, err := dial(ports.next()); !isPortInUse(err) {
			return app, err
		}
	}
	now := time.Now()
	p.lowerPorts.exhaustedAt.Store(&now)
	return steal.App{}, steal.ErrNoPort
}

func isPortInUse(err error) bool { return errors.Is(err, unix.EADDRINUSE) }

// dialFromPort makes one attempt.
func (p *podNetwork) dialFromPort(ctx context.Context, port uint16, dst, from netip.AddrPort) (steal.App, error) {
	var srcErr *sourceip.Error
	src := netip.AddrPortFrom(dst.Addr(), port)
	var undo []func()
	release := sync.OnceFunc(func() {
		for _, f := range undo {
			f()
		}
	})
	conn, err := netns.Dial(ctx, p.NS, "tcp", dst.String(), func(_, _ string, c syscall.RawConn) error {
		defer progress.Watch().End()
		if len(undo) > 0 {
			return unix.EADDRINUSE // Dial retries if connect finds the addresses taken
		}
		if err := bind(c, src); err != nil {
			return err
		}
		if err := hide(c, dst.Addr()); err != nil {
			return err
		}
		steal.LimitBuffers(ctx, c)
		unexempt, err := p.exempt(src, dst)
		if err != nil {
			return err
		}
		undo = append(undo, unexempt)
		switch unmap, err := p.rewriter.Map(src, dst, from); {
		case err == nil:
			undo = append(undo, unmap)
		case errors.Is(err, sourceip.ErrFull):
			return steal.ErrNoPort
		case !errors.As(err, &srcErr):
			return err
		}
		return sourceip.Announce(c, dst, from)
	})
	if err != nil {
		release()
		return steal.App{}, err
	}
	return steal.App{Conn: &appConn{conn.(*net.TCPConn), release}, SourceErr: srcErr}, nil
}

// hide keeps a connection from catches and wiretaps, which see its requests on their way to the node.
func hide(c syscall.RawConn, dst netip.Addr) (err error) {
	controlErr := c.Control(func(fd uintptr) { err = sniff.Hide(int(fd), dst.Is4()) })
	return errors.Join(controlErr, err)
}

// An appConn releases its kernel state when it is closed.
type appConn struct {
	*net.TCPConn
	release func()
}

// Close closes the connection.
func (c *appConn) Close() error {
	// An application that has not spoken may still accept the connection, read its request and ask whose that is.
	_ = sockutil.WithFD(c.TCPConn, func(fd int) error {
		info, err := unix.GetsockoptTCPInfo(fd, unix.IPPROTO_TCP, unix.TCP_INFO)
		if err == nil && info.State != unix.BPF_TCP_CLOSE && info.Bytes_received == 0 && info.Bytes_sent > 0 {
			time.AfterFunc(acceptGrace, c.release)
		} else {
			c.release()
		}
		return nil
	})
	return c.TCPConn.Close()
}

// dialUDP connects to addr in ns, using the same IP address as the source.
func dialUDP(ctx context.Context, ns *netns.Handle, addr netip.AddrPort) (net.Conn, error) {
	conn, err := netns.Dial(ctx, ns, "udp", addr.String(), func(_, _ string, c syscall.RawConn) error {
		return bind(c, netip.AddrPortFrom(addr.Addr(), 0))
	})
	if err != nil {
		return nil, fmt.Errorf("dial application at %v: %w", addr, err)
	}
	return conn, nil
}

// bind sets the source address. A nonzero port is shared with connections to other
// destinations.
func bind(c syscall.RawConn, src netip.AddrPort) error {
	if src.Addr().Zone() != "" {
		// Binding would need the interface index, and IPv6 picks a local destination as
		// the source anyway.
		src = netip.AddrPortFrom(netip.IPv6Unspecified(), src.Port())
	}
	sa, err := netns.Sockaddr(src)
	if err != nil {
		return err
	}
	var bindErr error
	err = c.Control(func(fd uintptr) {
		if src.Port() != 0 {
			bindErr = unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_REUSEADDR, 1)
		}
		if bindErr == nil {
			bindErr = unix.Bind(int(fd), sa)
		}
	})
	if bindErr != nil {
		return fmt.Errorf("bind source %v: %w", src, bindErr)
	}
	return err
}
