package podns

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"syscall"

	"golang.org/x/sys/unix"

	"trivet/internal/netns"
)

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
