// This file connects ports of localhost to the loopback interface of a pod, where
// sidecars listen.

package network

import (
	"context"
	"io"
	"net"
	"net/netip"
	"sync"
	"time"

	"trivet/client"
	"trivet/tunnel"
)

// podPortTimeout is how long a connection waits for a pod.
const podPortTimeout = 15 * time.Second

var loopbackIPv4 = netip.AddrFrom4([4]byte{127, 0, 0, 1})

// A PodPort pairs a port of this machine with one of the pod.
type PodPort struct {
	Network       string // tcp or udp
	Local, Remote uint16
}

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

// Listen serves p on 127.0.0.1 and, if possible, on ::1.
func (f *PortForwarder) Listen(p PodPort) error {
	if err := f.listen(loopbackIPv4, p); err != nil {
		return err
	}
	_ = f.listen(netip.IPv6Loopback(), p) // IPv6 may be disabled
	return nil
}

func (f *PortForwarder) listen(ip netip.Addr, p PodPort) error {
	address := netip.AddrPortFrom(ip, p.Local).String()
	dial := func(ctx context.Context) (net.Conn, error) {
		dialCtx, cancel := context.WithTimeout(ctx, podPortTimeout)
		defer cancel()
		conn, err := f.pod.Dial(dialCtx, p.Network, netip.AddrPortFrom(loopbackIPv4, p.Remote))
		if err != nil && ctx.Err() == nil {
			f.warn(err)
		}
		return conn, err
	}
	if p.Network == "udp" {
		pc, err := net.ListenPacket(p.Network, address)
		if err == nil {
			f.sockets = append(f.sockets, pc)
			f.wg.Go(func() { f.conns.ServePackets(pc, dial) })
		}
		return err
	}
	ln, err := net.Listen(p.Network, address)
	if err != nil {
		return err
	}
	f.sockets = append(f.sockets, ln)
	f.wg.Go(func() {
		f.conns.Serve(ln, func(ctx context.Context, local net.Conn) {
			if remote, err := dial(ctx); err != nil {
				tunnel.Reset(local)
			} else {
				f.conns.Splice(local, remote)
			}
		})
	})
	return nil
}

// Close closes the ports and their connections.
func (f *PortForwarder) Close() {
	for _, socket := range f.sockets {
		_ = socket.Close()
	}
	f.conns.Close()
	f.wg.Wait()
}
