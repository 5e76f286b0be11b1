package portmux

import (
	"crypto/tls"
	"net"
	"time"
)

// Defaults for Options.
const (
	// DefaultHandshakeTimeout allows three round trips over a satellite link.
	DefaultHandshakeTimeout = 5 * time.Second
	// DefaultMaxPending lets a fleet of 2,000 reconnect at once through one address.
	DefaultMaxPending = 2048
	// DefaultMaxConns is the number of connections that a server is sized for.
	DefaultMaxConns = 15_000
	// DefaultBacklog fills up only if the goroutine calling Accept is stuck.
	DefaultBacklog = 128
)

// Options configures a Mux. Zero values select the defaults.
type Options struct {
	// HandshakeTimeout limits the time from accepting a connection to routing it.
	HandshakeTimeout time.Duration
	// MaxPending limits the connections before a ClientHello, and separately those in
	// the rest of the handshake; see package admission. Each uses a goroutine and 20 to
	// 190 KiB. A quarter as many may stay open without a client certificate.
	MaxPending int
	// AnonymousALPN is a protocol whose peers count as having no certificate, because it
	// accepts expired and revoked ones.
	AnonymousALPN string
	// IsTenantName, if set, reports whether the server name in a ClientHello stands for a tenant.
	// Such a handshake then competes only with those of its tenant, and not with all from its
	// address. A peer must be unable to make such names.
	IsTenantName func(string) bool
	// Admit, if set, may refuse a peer that has a certificate. After refusalDelay, a gRPC
	// peer receives ResourceExhausted.
	Admit func(tls.ConnectionState) error
	// Expires, if set, reports whether a connection closes when its certificate expires.
	Expires func(tls.ConnectionState) bool
	// MaxConns limits open connections. Excess connections are rejected after the
	// handshake, with a gRPC status where possible.
	MaxConns int
	// Exempt, if set, reports whether a peer may exceed MaxConns.
	Exempt func(tls.ConnectionState) bool
	// Backlog limits the connections queued per listener.
	Backlog int
	// OnReject, if set, is called for each rejected connection. It may run
	// concurrently and must not block or call Close. Unauthenticated peers can
	// trigger it, so rate-limit any logging.
	OnReject func(Rejection)
}

// A Rejection describes a rejected connection.
type Rejection struct {
	// Remote is the address of the peer.
	Remote net.Addr
	// Reason classifies the rejection.
	Reason Reason
	// Err is the underlying error, if any.
	Err error
}

func (o Options) withDefaults() Options {
	if o.HandshakeTimeout <= 0 {
		o.HandshakeTimeout = DefaultHandshakeTimeout
	}
	if o.MaxPending <= 0 {
		o.MaxPending = DefaultMaxPending
	}
	if o.MaxConns <= 0 {
		o.MaxConns = DefaultMaxConns
	}
	if o.Backlog <= 0 {
		o.Backlog = DefaultBacklog
	}
	return o
}
