package dialer

import (
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"time"

	"trivet/internal/runtime/panics"
)

// nextAddressDelay is the head start of each address of a name over the next (RFC 8305).
const nextAddressDelay = 250 * time.Millisecond

// Server is the [Dialer] with which servers and nodes reach a server. If the lookup of a name fails
// or is slow, it dials the name's last known addresses. Those may have passed to
// another host, so the caller must authenticate the peer.
type Server struct {
	// Options applies to each address.
	Options net.Dialer
}

// Dial opens a TCP connection. If the name has never been resolved, the error is a [*net.DNSError].
func (s Server) Dial(ctx context.Context, address string) (net.Conn, error) {
	return s.DialContext(ctx, "tcp", address)
}

// DialContext is like [Server.Dial] for any IP network.
func (s Server) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	return serverNames.dial(ctx, address, func(ctx context.Context, address string) (net.Conn, error) {
		return s.Options.DialContext(ctx, network, address)
	})
}

// DialTLS is like [Server.Dial], and completes a TLS handshake.
func (s Server) DialTLS(ctx context.Context, address string, conf *tls.Config) (*tls.Conn, error) {
	raw, err := s.Dial(ctx, address)
	if err != nil {
		return nil, err
	}
	conf = conf.Clone()
	conf.ServerName = cmp.Or(conf.ServerName, nameOf(address))
	conn := tls.Client(raw, conf)
	if err := conn.HandshakeContext(ctx); err != nil {
		_ = raw.Close()
		return nil, err
	}
	return conn, nil
}

// dial returns the first connection that connect makes to an IP address of address.
func (r *resolver) dial(ctx context.Context, address string, connect Func) (net.Conn, error) {
	name := nameOf(address)
	if name == "" {
		return connect(ctx, address)
	}
	h, err := r.resolve(ctx, name)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	_, port, _ := net.SplitHostPort(address)
	race := addressRace{connect: connect, port: port, conns: make(chan net.Conn), failures: make(chan error)}
	var (
		addrs, answered = slices.Clone(h.addrs), h.pending
		started, failed int
		firstErr        error
	)
	// A refusal does not wait for a pending lookup, because it is the signal for a failover.
	for failed < len(addrs) {
		if started < len(addrs) {
			go race.attempt(ctx, addrs[started])
			started++
		}
		select {
		case conn := <-race.conns:
			return conn, nil
		case err := <-race.failures:
			firstErr = cmp.Or(firstErr, err)
			failed++
		case <-ctx.Done():
			firstErr = cmp.Or(firstErr, fmt.Errorf("dial %s at %s: %w", address, addrs[0], ctx.Err()))
			failed = len(addrs)
		case <-answered:
			// The server may have moved.
			answered = nil
			for _, ip := range r.current(name).addrs {
				if !slices.Contains(addrs, ip) {
					addrs = append(addrs, ip)
				}
			}
		case <-time.After(nextAddressDelay):
		}
	}
	if err := r.current(name).problem(); err != nil {
		return nil, fmt.Errorf("%w, and at the last known address: %w", err, firstErr)
	}
	return nil, firstErr
}

// An addressRace collects the results of concurrent connections to one port at several addresses.
type addressRace struct {
	connect  Func
	port     string
	conns    chan net.Conn
	failures chan error
}

// attempt connects to ip and sends the result. If ctx ends first, it closes the connection.
func (a addressRace) attempt(ctx context.Context, ip netip.Addr) {
	var conn net.Conn
	err := panics.Try(func() (err error) {
		conn, err = a.connect(ctx, net.JoinHostPort(ip.String(), a.port))
		return err
	})
	if err != nil {
		select {
		case a.failures <- err:
		case <-ctx.Done():
		}
		return
	}
	select {
	case a.conns <- conn:
	case <-ctx.Done():
		_ = conn.Close()
	}
}
