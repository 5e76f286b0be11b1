// This file connects ports of localhost to the loopback interface of a pod, where
// sidecars listen.

package network

import (
	"context"
	"errors"
	"io"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"trivet/client"
	"trivet/internal/sys/sockutil"
)

// podPortTimeout is how long a connection waits for a pod.
const podPortTimeout = 15 * time.Second

var loopbackIPv4 = netip.AddrFrom4([4]byte{127, 0, 0, 1})

// A PortForwarder serves ports for one pod.
type PortForwarder struct {
	pod     *client.Pod
	conns   *Group
	warn    func(error)
	sockets []io.Closer
	wg      sync.WaitGroup
}

// NewPortForwarder returns a forwarder whose connections belong to conns. It reports failed connections to
// warn. The caller must close it.
func NewPortForwarder(pod *client.Pod, conns *Group, warn func(error)) *PortForwarder {
	return &PortForwarder{pod: pod, conns: conns, warn: warn}
}

// Dial connects to a port of the pod's localhost.
func (f *PortForwarder) Dial(ctx context.Context, network string, port uint16) (net.Conn, error) {
	dialCtx, cancel := context.WithTimeout(ctx, podPortTimeout)
	defer cancel()
	conn, err := f.pod.Dial(dialCtx, network, netip.AddrPortFrom(loopbackIPv4, port))
	if err != nil && ctx.Err() == nil {
		f.warn(err)
	}
	return conn, err
}

// Divert serves a port of the pod on this machine's 127.0.0.1 and, if possible, ::1.
func (f *PortForwarder) Divert(_ context.Context, network string, port uint16) error {
	// macOS and Windows would let a socket on localhost take the connections of a server on all addresses.
	addrs, _ := sockutil.Listeners(network, port)
	if slices.ContainsFunc(addrs, netip.Addr.IsUnspecified) || slices.Contains(addrs, netip.IPv6Loopback()) {
		return errors.New("a local program listens on it")
	}
	if err := f.listen(network, netip.AddrPortFrom(loopbackIPv4, port)); err != nil {
		return err
	}
	_ = f.listen(network, netip.AddrPortFrom(netip.IPv6Loopback(), port)) // IPv6 may be disabled
	return nil
}

func (f *PortForwarder) listen(network string, address netip.AddrPort) error {
	dial := func(ctx context.Context) (net.Conn, error) { return f.Dial(ctx, network, address.Port()) }
	socket, err := f.conns.Listen(Forward{Network: network, Address: address.String(), Dial: dial}, &f.wg)
	if err == nil {
		f.sockets = append(f.sockets, socket)
	}
	return err
}

// Close closes the ports and their connections.
func (f *PortForwarder) Close() {
	for _, socket := range f.sockets {
		_ = socket.Close()
	}
	f.conns.Close()
	f.wg.Wait()
}
