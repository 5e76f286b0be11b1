package hosts

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"time"

	"trivet/local/network/hostsfile"
	"trivet/tunnel"
)

// drainIdle is how long a connection may be silent while the session ends.
const drainIdle = 500 * time.Millisecond

// serve forwards the traffic of a socket to a port of the named host, until the socket is closed.
func (p *Publisher) serve(s hostsfile.Socket, name string, port uint16) {
	conns := p.cfg.Conns
	if s.PacketConn != nil {
		conns.ServePackets(s.PacketConn, func(ctx context.Context) (net.Conn, error) { return p.dial(ctx, "udp", name, port) })
		return
	}
	conns.Serve(s.Listener, func(ctx context.Context, conn net.Conn) {
		remote, err := p.dial(ctx, "tcp", name, port)
		if err != nil {
			tunnel.Reset(conn)
			return
		}
		local := &sharedConn{conn, conns.Running()}
		defer context.AfterFunc(local.running, local.limitRead)()
		conns.Splice(local, remote)
	})
}

// dial connects to the first address of name that works. The router reports its own failures.
func (p *Publisher) dial(ctx context.Context, network, name string, port uint16) (_ net.Conn, firstErr error) {
	ips, firstErr := p.cfg.Router.LookupHost(ctx, name)
	for _, ip := range ips {
		if leadsToThisMachine(ip, slices.Contains(p.cfg.Policy.Names, name)) {
			err := fmt.Errorf("cannot reach %s: it resolves to %s, which would lead to this machine or its link", name, ip)
			p.cfg.Warn(err)
			return nil, err
		}
		conn, err := p.cfg.Router.Dial(ctx, network, netip.AddrPortFrom(ip, port))
		if err == nil {
			return conn, nil
		}
		firstErr = cmp.Or(firstErr, err)
	}
	return nil, firstErr
}

// A sharedConn may belong to any program on the machine. The end of a session waits for the data
// of its commands, which have exited, but not for a program that merely stays connected.
type sharedConn struct {
	net.Conn
	running context.Context
}

func (c *sharedConn) limitRead() { _ = c.SetReadDeadline(time.Now().Add(drainIdle)) }

func (c *sharedConn) Read(p []byte) (int, error) {
	if c.running.Err() != nil {
		c.limitRead()
	}
	n, err := c.Conn.Read(p)
	if errors.Is(err, os.ErrDeadlineExceeded) {
		err = net.ErrClosed // no cause for a warning
	}
	return n, err
}

func (c *sharedConn) NetConn() net.Conn { return c.Conn }
func (c *sharedConn) CloseWrite() error { return tunnel.CloseWrite(c.Conn) }

// leadsToThisMachine reports whether ip, which the cluster chose, is on this machine or its link.
// Only a name that the user has listed may be a cloud's metadata service.
func leadsToThisMachine(ip netip.Addr, listed bool) bool {
	isOnLink := ip.IsLinkLocalUnicast() && !listed
	return ip.IsLoopback() || ip.Unmap().IsUnspecified() || isOnLink
}
