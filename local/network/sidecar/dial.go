package sidecar

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"slices"

	"trivet/internal/sys/sockutil"
	"trivet/local/network/netstack"
)

// relayPort is where the helper accepts connections for the loopback interface.
const relayPort = 65533

// Dial connects to a container over "tcp" or "udp". If none listens on the address to, it
// tries the port on their other addresses.
func (s *Sidecar) Dial(ctx context.Context, network string, to netip.AddrPort) (net.Conn, error) {
	l, found := s.findListener(network, to)
	if !found && s.Update(ctx, Change{}) == nil {
		l, found = s.findListener(network, to)
	}
	switch ip := l.Addr.Addr(); {
	case !found && network == "tcp":
		return nil, sockutil.ErrConnRefused
	case !found, ip == netip.IPv4Unspecified(): // not every kernel can list UDP sockets
		return s.stack.Dial(ctx, network, netip.AddrPortFrom(netstack.OwnIPv4, to.Port()))
	case ip == netip.IPv6Unspecified():
		return s.stack.Dial(ctx, network, netip.AddrPortFrom(netstack.OwnIPv6, to.Port()))
	case ip.IsLoopback() && network == "tcp":
		return s.dialRelay(ctx, l)
	case ip == netip.IPv6Loopback():
		return nil, errors.New("UDP cannot reach a container's ::1; listen on 127.0.0.1")
	}
	return s.stack.Dial(ctx, network, l.Addr)
}

// findListener prefers a listener that to leads to, and otherwise returns any with its port.
func (s *Sidecar) findListener(network string, to netip.AddrPort) (best netstack.Listener, found bool) {
	for _, l := range *s.listeners.Load() {
		if l.Network == network && l.Addr.Port() == to.Port() && (!found || l.Target() == to) {
			best, found = l, true
		}
	}
	return best, found
}

// dialRelay has the helper connect to l. A packet cannot reach ::1 from outside, and a
// debugger on 127.0.0.1 may look for its peer among the local sockets.
func (s *Sidecar) dialRelay(ctx context.Context, l netstack.Listener) (net.Conn, error) {
	conn, err := s.stack.Dial(ctx, "tcp", netip.AddrPortFrom(netstack.OwnIPv4, relayPort))
	if err != nil {
		return nil, err
	}
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	var errno [1]byte
	if _, err = conn.Write(encodeRelayRequest(l)); err == nil {
		_, err = io.ReadFull(conn, errno[:])
	}
	const errRefused = 111
	switch {
	case err != nil:
		err = fmt.Errorf("connect to %s in the container: %w", l.Addr, err)
	case errno[0] == errRefused:
		err = sockutil.ErrConnRefused
	case errno[0] != 0:
		err = netstack.Errno(errno[0])
	default:
		return conn, nil
	}
	_ = conn.Close()
	return nil, err
}

// encodeRelayRequest returns a user ID, and a sockaddr_in or sockaddr_in6 in 28 bytes.
func encodeRelayRequest(l netstack.Listener) []byte {
	family, offset := uint16(2), 8
	if l.Addr.Addr().Is6() {
		family, offset = 10, 12
	}
	request := make([]byte, 32)
	le.PutUint32(request, l.UID)
	le.PutUint16(request[4:], family)
	binary.BigEndian.PutUint16(request[6:], l.Addr.Port())
	copy(request[offset:], l.Addr.Addr().AsSlice())
	return request
}

// dialOut makes a connection for a container. The pod's address leads to a container that
// listens on the port, as it would in the pod, and otherwise to the pod's own containers.
func (s *Sidecar) dialOut(ctx context.Context, network string, to netip.AddrPort) (net.Conn, error) {
	accepts := func(l netstack.Listener) bool {
		wildcard := l.Addr.Addr().IsUnspecified() && l.Addr.Addr().Is4() == to.Addr().Is4()
		return l.Network == network && l.Addr.Port() == to.Port() && (wildcard || l.Addr == to)
	}
	_, added := s.added.Load(to.Addr())
	own := added || slices.Contains(s.cfg.Addresses, to.Addr())
	switch ip := to.Addr(); {
	case ip.IsLoopback() && !slices.Contains(s.cfg.Shared, Endpoint{network, to}):
		return s.cfg.DialPod(ctx, network, to.Port())
	case ip == netstack.Gateway && network == "tcp":
		return new(net.Dialer).DialContext(ctx, network, fmt.Sprint("localhost:", to.Port())) // tries ::1 too
	case ip == netstack.Gateway, ip.IsLoopback():
		return new(net.Dialer).DialContext(ctx, network, fmt.Sprint("127.0.0.1:", to.Port()))
	case own && s.Update(ctx, Change{}) == nil && slices.ContainsFunc(*s.listeners.Load(), accepts):
		return s.stack.Dial(ctx, network, to)
	}
	return s.cfg.Network.Dial(ctx, network, to)
}
