package steal

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"syscall"

	"golang.org/x/sys/unix"

	"trivet/internal/netns"
	"trivet/node/traffic/sourceip"
)

var (
	loopback4 = netip.AddrFrom4([4]byte{127, 0, 0, 1})
	loopback6 = netip.IPv6Loopback()
)

// App is a connection to an app.
type App struct {
	Conn net.Conn
	// Hidden says why the app takes the pod, or this process, for its visitor;
	// nil: it sees the one that was named.
	Hidden *sourceip.Hidden
}

// dialFunc connects to one address of a pod.
type dialFunc func(context.Context, netip.AddrPort) (App, error)

// dialApp connects, inside the namespace, to the app that a connection to dst
// would have reached: to dst itself, and when nothing listens there, to the
// same port on the loopback address of the same family, so that an app which
// hides behind a sidecar on loopback is found too.
//
// The program never steals such a connection: it is the pod's own traffic,
// with the destination's address as its source.
func dialApp(ctx context.Context, dst netip.AddrPort, dial dialFunc) (App, error) {
	dst = netip.AddrPortFrom(dst.Addr().Unmap(), dst.Port())
	if !dst.IsValid() || dst.Port() == 0 || dst.Addr().IsUnspecified() {
		return App{}, fmt.Errorf("dial app at %v: not an address to connect to", dst)
	}
	app, err := dial(ctx, dst)
	if err == nil || ctx.Err() != nil {
		return app, err
	}
	loopback := loopbackOf(dst.Addr())
	if dst.Addr() == loopback || !isElsewhere(err) {
		return App{}, err
	}
	app, second := dial(ctx, netip.AddrPortFrom(loopback, dst.Port()))
	if second != nil {
		return App{}, errors.Join(err, second)
	}
	return app, nil
}

func loopbackOf(addr netip.Addr) netip.Addr {
	if addr.Is4() {
		return loopback4
	}
	return loopback6
}

// isElsewhere tells whether the app, if it runs, listens on another address:
// nothing listens here, or the namespace does not have the address.
func isElsewhere(err error) bool {
	for _, e := range []error{
		unix.ECONNREFUSED, unix.EADDRNOTAVAIL, unix.ENETUNREACH, unix.EHOSTUNREACH,
	} {
		if errors.Is(err, e) {
			return true
		}
	}
	return false
}

// dialSelf connects to an address of the namespace from that same address.
func dialSelf(ctx context.Context, ns *netns.Handle, network string, addr netip.AddrPort) (net.Conn, error) {
	source := netip.AddrPortFrom(addr.Addr(), 0)
	if source.Addr().Zone() != "" {
		// Binding would need the interface's index. IPv6 takes a destination
		// of its own as the source without being told.
		source = netip.AddrPort{}
	}
	conn, err := netns.Dial(ctx, ns, network, addr.String(), func(_, _ string, c syscall.RawConn) error {
		if !source.IsValid() {
			return nil
		}
		return bindSource(c, source)
	})
	if err != nil {
		return nil, fmt.Errorf("dial app at %v: %w", addr, err)
	}
	return conn, nil
}

// bindSource fixes the source address, which IPv4 would choose otherwise for
// an interface's secondary address, and leaves the port to connect.
func bindSource(c syscall.RawConn, source netip.AddrPort) error {
	sa, err := netns.Sockaddr(source)
	if err != nil {
		return err
	}
	var bindErr error
	err = c.Control(func(fd uintptr) {
		// Without it bind would reserve a port for this socket alone, whatever
		// it connects to, and the namespace would run out of them.
		if bindErr = unix.SetsockoptInt(int(fd), unix.SOL_IP, unix.IP_BIND_ADDRESS_NO_PORT, 1); bindErr == nil {
			bindErr = unix.Bind(int(fd), sa)
		}
	})
	if err != nil {
		return err
	}
	if bindErr != nil {
		return fmt.Errorf("bind source %v: %w", source.Addr(), bindErr)
	}
	return nil
}
