//go:build linux

package netns

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"strings"

	"golang.org/x/sys/unix"
)

// Backlog is the length of a listener's accept queue, subject to
// net.core.somaxconn.
const Backlog = 65535

// tcpReadBytes is the receive buffer of a TCP socket, which the kernel doubles. That memory counts
// as this process's, and a pod may raise its net.ipv4.tcp_rmem to gigabytes.
const tcpReadBytes = 256 << 10

// finTimeoutSeconds is Linux's default for how long a closed socket waits for its peer's FIN. With
// a longer net.ipv4.tcp_fin_timeout, which a pod may set, the kernel keeps the whole socket.
const finTimeoutSeconds = 60

// LimitSocket keeps the settings of a namespace from enlarging the memory of a TCP socket that was
// not made by [Listen] or [Dial]. It must precede the handshake, which announces the window.
func LimitSocket(fd int) {
	_ = unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_LINGER2, finTimeoutSeconds) // fails only for another kind of socket
	if unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, tcpReadBytes) != nil {
		// Without CAP_NET_ADMIN, settle for net.core.rmem_max.
		_ = unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUF, tcpReadBytes)
	}
}

// Listen creates a TCP listener in h. network is "tcp", "tcp4" or "tcp6", and the
// host in address must be a literal IP or empty. With "tcp", an empty host or
// "[::]" creates a dual-stack socket, which fails with EAFNOSUPPORT if the kernel
// lacks IPv6.
//
// Listen avoids net.ListenConfig, which probes dual-stack support and the backlog
// once per process, in whichever namespace comes first.
func Listen(ctx context.Context, h *Handle, network, address string) (*net.TCPListener, error) {
	return listen(ctx, h, network, address, false)
}

// ListenShared is like Listen but sets SO_REUSEPORT, so that processes of the same
// user can share the address.
func ListenShared(ctx context.Context, h *Handle, network, address string) (*net.TCPListener, error) {
	return listen(ctx, h, network, address, true)
}

func listen(ctx context.Context, h *Handle, network, address string, shared bool) (*net.TCPListener, error) {
	fail := func(err error) (*net.TCPListener, error) {
		return nil, fmt.Errorf("listen on %s %s in network namespace %v: %w", network, address, h, err)
	}
	if err := ctx.Err(); err != nil {
		return fail(err)
	}
	spec, err := parseListen(network, address)
	if err != nil {
		return fail(err)
	}
	spec.shared = shared
	fd := -1
	if err := h.Do(func() (err error) { fd, err = spec.socket(); return err }); err != nil {
		if fd >= 0 {
			unix.Close(fd)
		}
		return fail(err)
	}
	// FileListener works on a duplicate.
	f := os.NewFile(uintptr(fd), "listener "+address)
	defer f.Close()
	ln, err := net.FileListener(f)
	if err != nil {
		return fail(err)
	}
	return ln.(*net.TCPListener), nil
}

// listenSpec describes a listening socket.
type listenSpec struct {
	addr netip.AddrPort
	// dualStack clears IPV6_V6ONLY.
	dualStack bool
	// shared sets SO_REUSEPORT.
	shared bool
}

func parseListen(network, address string) (listenSpec, error) {
	if strings.HasPrefix(address, ":") {
		if network == "tcp4" {
			address = "0.0.0.0" + address
		} else {
			address = "[::]" + address
		}
	}
	if !strings.HasPrefix(network, "tcp") {
		return listenSpec{}, net.UnknownNetworkError(network)
	}
	addr, err := parseLiteral(network, address)
	return listenSpec{addr: addr, dualStack: network == "tcp" && addr.Addr().IsUnspecified()}, err
}

// socket creates the socket in the calling thread's namespace.
func (s listenSpec) socket() (int, error) {
	family := unix.AF_INET6
	if s.addr.Addr().Is4() {
		family = unix.AF_INET
	}
	// An explicit IPPROTO_TCP rules out MPTCP.
	fd, err := unix.Socket(family, unix.SOCK_STREAM|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, unix.IPPROTO_TCP)
	if err != nil {
		return -1, fmt.Errorf("socket: %w", err)
	}
	if err := s.prepare(fd, family); err != nil {
		unix.Close(fd)
		return -1, err
	}
	return fd, nil
}

func (s listenSpec) prepare(fd, family int) error {
	if family == unix.AF_INET6 {
		only := 1
		if s.dualStack {
			only = 0
		}
		if err := unix.SetsockoptInt(fd, unix.IPPROTO_IPV6, unix.IPV6_V6ONLY, only); err != nil {
			return fmt.Errorf("set IPV6_V6ONLY: %w", err)
		}
	}
	if err := unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_REUSEADDR, 1); err != nil {
		return fmt.Errorf("set SO_REUSEADDR: %w", err)
	}
	if s.shared {
		if err := unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_REUSEPORT, 1); err != nil {
			return fmt.Errorf("set SO_REUSEPORT: %w", err)
		}
	}
	LimitSocket(fd)
	sa, err := Sockaddr(s.addr)
	if err != nil {
		return err
	}
	if err := unix.Bind(fd, sa); err != nil {
		return fmt.Errorf("bind: %w", err)
	}
	if err := unix.Listen(fd, Backlog); err != nil {
		return fmt.Errorf("listen: %w", err)
	}
	return nil
}

// Sockaddr converts addr to a socket address, unmapping IPv4-mapped addresses. It
// rejects zones because interface names are specific to a namespace.
func Sockaddr(addr netip.AddrPort) (unix.Sockaddr, error) {
	ip := addr.Addr().Unmap()
	switch {
	case !ip.IsValid():
		return nil, errors.New("no address")
	case ip.Zone() != "":
		return nil, fmt.Errorf("address %v has a zone", ip)
	case ip.Is4():
		return &unix.SockaddrInet4{Addr: ip.As4(), Port: int(addr.Port())}, nil
	}
	return &unix.SockaddrInet6{Addr: ip.As16(), Port: int(addr.Port())}, nil
}

// parseLiteral parses a literal address and checks that it matches network.
func parseLiteral(network, address string) (netip.AddrPort, error) {
	addr, err := netip.ParseAddrPort(address)
	if err != nil {
		return netip.AddrPort{}, fmt.Errorf("address must be literal: %w", err)
	}
	addr = netip.AddrPortFrom(addr.Addr().Unmap(), addr.Port())
	switch is4 := addr.Addr().Is4(); {
	case network == "tcp", network == "udp":
		return addr, nil
	case network == "tcp4" && is4, network == "tcp6" && !is4, network == "udp4" && is4, network == "udp6" && !is4:
		return addr, nil
	case network == "tcp4", network == "tcp6", network == "udp4", network == "udp6":
		return netip.AddrPort{}, fmt.Errorf("address %v does not match network %s", addr.Addr(), network)
	}
	return netip.AddrPort{}, net.UnknownNetworkError(network)
}

// VerifyOnArrival makes the kernel check a UDP socket's checksums before it queues a datagram, as
// it does for any socket with a filter. Otherwise a read skips bad datagrams without returning,
// for as long as a peer sends them.
func VerifyOnArrival(fd int) error {
	acceptAll := unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K, K: ^uint32(0)}
	program := &unix.SockFprog{Len: 1, Filter: &acceptAll}
	if err := unix.SetsockoptSockFprog(fd, unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, program); err != nil {
		return fmt.Errorf("attach filter: %w", err)
	}
	return nil
}
