//go:build linux

package listener

import (
	"context"
	"crypto/tls"
	"net/netip"
	"strings"
	"time"

	"google.golang.org/grpc"

	"trivet/internal/auth/pki"
	"trivet/internal/limit"
	"trivet/internal/rpc/dialer"
	"trivet/internal/timing/tick"
)

const (
	// The servers' names are resolved every reserveInterval, because a restarted pod has
	// a new address, but only while reserveThreshold connections are pending.
	reserveInterval  = time.Second
	reserveThreshold = 256
)

// reserveForServers keeps room on the main port for the members until ctx is done.
func (p *Ports) reserveForServers(ctx context.Context) {
	for tick.Wait(ctx, reserveInterval) == nil {
		if p.Mux.Stats().Pending < reserveThreshold {
			continue
		}
		servers, _ := p.health.members()
		var addrs []netip.Addr
		for _, server := range servers {
			addrs = append(addrs, resolveMember(ctx, server)...)
		}
		p.Mux.Reserve(addrs)
	}
}

// resolveMember returns the addresses of ID@HOST:PORT. A server that is down may have none.
func resolveMember(ctx context.Context, member string) []netip.Addr {
	ctx, cancel := context.WithTimeout(ctx, reserveInterval)
	defer cancel()
	_, address, _ := strings.Cut(member, "@")
	addrs, _ := dialer.Lookup(ctx, address)
	return addrs
}

// isExempt reports whether the peer may exceed the limit on connections. Nodes have their own share of it.
func (p *Ports) isExempt(state tls.ConnectionState) bool {
	id, err := pki.PeerID(state)
	return err == nil && caller{id: id, revoked: p.cfg.Source.Revocations().Check(state.PeerCertificates) != nil}.isExempt()
}

// Evictions returns the number of unauthenticated connections evicted from each port.
func (p *Ports) Evictions() map[string]uint64 {
	return map[string]uint64{"main": p.Mux.Evictions(), "upstream": p.upstreamConns.Evictions(), "admin": p.adminConns.Evictions()}
}

// protectCallers returns interceptors that protect a connection from eviction once one of
// its RPCs has passed all earlier interceptors.
func protectCallers(port *limit.Port) []grpc.ServerOption {
	protect := precondition(func(ctx context.Context, _ string) error {
		port.Protect(ctx)
		return nil
	})
	return []grpc.ServerOption{grpc.ChainUnaryInterceptor(protect.Unary), grpc.ChainStreamInterceptor(protect.Stream)}
}
