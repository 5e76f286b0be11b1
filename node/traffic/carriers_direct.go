//go:build linux

package traffic

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strconv"
	"time"

	"trivet/internal/limit"
	"trivet/internal/rpc/dialer"
	"trivet/internal/runtime/panics"
	"trivet/internal/timing/retry"
	"trivet/tunnel"
)

// maxHandshakes limits direct connections that have not authenticated yet.
const maxHandshakes = 256

// handshakeRate is the number of handshakes that start in a second. Together they take about a tenth of a CPU.
// A client that is refused connects through a relay.
const handshakeRate, handshakeBurst = 200, 2 * maxHandshakes

// directPort is the listener for clients that connect without a relay.
type directPort struct {
	net.Listener
	// Address is the address advertised to clients.
	Address string
}

// newDirectPort takes ownership of ln. If advertise is empty, it advertises ln's
// address or, for a wildcard listener, the local address on the route to manager
// (HOST:PORT).
func newDirectPort(ctx context.Context, ln net.Listener, advertise, manager string) (*directPort, error) {
	if advertise == "" {
		var err error
		if advertise, err = advertiseAddr(ctx, manager, ln.Addr().(*net.TCPAddr)); err != nil {
			return nil, errors.Join(err, ln.Close())
		}
	}
	return &directPort{ln, advertise}, nil
}

// advertiseAddr returns the address of ln as seen from the manager's network.
func advertiseAddr(ctx context.Context, manager string, ln *net.TCPAddr) (string, error) {
	ip := ln.IP
	if ip.IsUnspecified() {
		conn, err := dialer.Server{}.DialContext(ctx, "udp", manager) // sends nothing
		if err != nil {
			return "", fmt.Errorf("find local address for route to %s: %w", manager, err)
		}
		defer conn.Close()
		ip = conn.LocalAddr().(*net.UDPAddr).IP
	}
	return net.JoinHostPort(ip.String(), strconv.Itoa(ln.Port)), nil
}

// acceptLoop accepts direct connections until ctx is done.
func (n *Carriers) acceptLoop(ctx context.Context, d *directPort) {
	defer context.AfterFunc(ctx, func() { d.Close() })()
	backoff := retry.Backoff{Min: retryMin, Max: retryMax}
	for {
		conn, err := d.Accept()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil { // usually out of file descriptors
			n.cfg.Logger.Warn("failed to accept client connection; retrying", "err", err)
			if backoff.Wait(ctx) != nil {
				return
			}
			continue
		}
		backoff.Reset()
		n.ServeConn(conn)
	}
}

// ServeConn serves a direct client connection in the background. It refuses conn if handshakes
// start too fast, and evicts another if too many are pending.
func (n *Carriers) ServeConn(conn net.Conn) {
	defer panics.Recover(func(error) { tunnel.Reset(conn) })
	reject := func() {
		n.rejected.Add(1)
		tunnel.Reset(conn) // the kernel keeps nothing for the peer
	}
	if !n.starts.Allow(limit.Source(conn.RemoteAddr()).String()) {
		reject()
		return
	}
	release := n.handshakes.Admit(conn.RemoteAddr(), reject)
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.closed {
		release()
		conn.Close()
		return
	}
	n.carriers.Go(func() {
		start := time.Now()
		err := n.Serve(conn, release)
		n.cfg.Logger.Debug("direct carrier closed", "client", conn.RemoteAddr(), "after", time.Since(start), "err", err)
	})
}
