package podns

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"syscall"

	"golang.org/x/sys/unix"

	"trivet/internal/netns"
	"trivet/node/traffic/steal"
)

var (
	loopback4 = netip.AddrFrom4([4]byte{127, 0, 0, 1})
	loopback6 = netip.IPv6Loopback()
)

// dialFunc connects to one address of a pod.
type dialFunc func(context.Context, netip.AddrPort) (steal.App, error)

// dialApp connects to dst and, if that is unreachable, to the same port on
// loopback, where an application behind a sidecar may listen. Such connections are
// pod-local and never stolen.
func dialApp(ctx context.Context, dst netip.AddrPort, dial dialFunc) (steal.App, error) {
	dst = netip.AddrPortFrom(dst.Addr().Unmap(), dst.Port())
	if !dst.IsValid() || dst.Port() == 0 || dst.Addr().IsUnspecified() {
		return steal.App{}, fmt.Errorf("dial application at %v: invalid address", dst)
	}
	app, err := dial(ctx, dst)
	if err == nil || ctx.Err() != nil {
		return app, err
	}
	loopback := loopbackOf(dst.Addr())
	if dst.Addr() == loopback || !isUnreachable(err) {
		return steal.App{}, err
	}
	app, loopbackErr := dial(ctx, netip.AddrPortFrom(loopback, dst.Port()))
	if loopbackErr != nil {
		return steal.App{}, errors.Join(err, loopbackErr)
	}
	return app, nil
}

func loopbackOf(addr netip.Addr) netip.Addr {
	if addr.Is4() {
		return loopback4
	}
	return loopback6
}

// isUnreachable reports whether err means that the address has no listener or does
// not exist in the namespace.
func isUnreachable(err error) bool {
	for _, e := range []error{
		unix.ECONNREFUSED, unix.EADDRNOTAVAIL, unix.ENETUNREACH, unix.EHOSTUNREACH,
	} {
		if errors.Is(err, e) {
			return true
		}
	}
	return false
}

// DialSelf connects to addr in ns, using the same IP address as the source.
func DialSelf(ctx context.Context, ns *netns.Handle, network string, addr netip.AddrPort) (net.Conn, error) {
	source := netip.AddrPortFrom(addr.Addr(), 0)
	if source.Addr().Zone() != "" {
		// Binding would need the interface index, and IPv6 picks a local destination as
		// the source anyway.
		source = netip.AddrPort{}
	}
	conn, err := netns.Dial(ctx, ns, network, addr.String(), func(_, _ string, c syscall.RawConn) error {
		if !source.IsValid() {
			return nil
		}
		return bindSource(c, source)
	})
	if err != nil {
		return nil, fmt.Errorf("dial application at %v: %w", addr, err)
	}
	return conn, nil
}

// bindSource sets the source IP, since IPv4 would otherwise use the interface's
// primary address.
func bindSource(c syscall.RawConn, source netip.AddrPort) error {
	sa, err := netns.Sockaddr(source)
	if err != nil {
		return err
	}
	var bindErr error
	err = c.Control(func(fd uintptr) {
		// Leave the port to connect. Reserving it in bind would exhaust the port range.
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
