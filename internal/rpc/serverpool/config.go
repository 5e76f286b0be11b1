package serverpool

import (
	"cmp"
	"context"
	"crypto/tls"
	"log/slog"
	"time"

	"trivet/internal/auth/pki"
	"trivet/internal/rpc/dialer"
)

// Defaults for [Config].
const (
	// DefaultCallTimeout allows for two attempts, each of which a leaderless
	// server may hold for 5 s, and a failover.
	DefaultCallTimeout = 15 * time.Second
	// DefaultOutageTimeout covers the restart of a single-server cluster.
	DefaultOutageTimeout = 2 * time.Second
	// DefaultDialTimeout allows for the six round trips of a connection through a
	// SOCKS proxy on a congested satellite link. Slow dials overlap, so it does not
	// delay a failover.
	DefaultDialTimeout = 10 * time.Second
	// DefaultPingAfter and DefaultPingTimeout detect a hung server in about 3 s
	// on a fast network.
	DefaultPingAfter   = time.Second
	DefaultPingTimeout = 2 * time.Second
)

// MetaNodeBoot is the metadata key under which the processes of a node send its boot ID.
// It tells apart two daemons that have the same credentials.
const MetaNodeBoot = "trivet-node-boot"

// Credentials secure the connections of a pool.
type Credentials struct {
	TLS *tls.Config
	// Explain adds a reason and a hint to a handshake error, if it can.
	Explain func(error) error
	// Source, if set, receives the revocation list of the servers.
	Source *pki.Source
}

// MutualTLS returns credentials that present the current certificate of src
// and accept only servers of the same cluster.
func MutualTLS(src *pki.Source) Credentials {
	return Credentials{
		Source:  src,
		TLS:     pki.ClientConfig(src, pki.Policy{ALPN: []string{"h2"}, Roles: []pki.Role{pki.RoleServer}}),
		Explain: func(err error) error { return pki.ExplainHandshake(err, src) },
	}
}

// Config configures a [Pool]. Servers and Credentials are required.
type Config struct {
	// Servers lists host:port addresses in order of preference.
	Servers     []string
	Credentials Credentials
	// Learned, if set, collects the addresses that servers advertise. The pool dials
	// them, with Dialer, only when Servers fail.
	Learned *AddressBook
	// CallTimeout bounds unary RPCs whose context has no deadline.
	CallTimeout time.Duration
	// OutageTimeout is how long after the start of an outage calls still wait
	// for a server. If negative, they fail once every server has been tried.
	OutageTimeout time.Duration
	// DialTimeout bounds one connection attempt, including the handshake.
	DialTimeout time.Duration
	// DialStagger is the head start of the dial to each server over the next. The
	// default is one second.
	DialStagger time.Duration
	// Patience, if not nil, can lengthen that head start for the pool's first dial. It is called
	// again after each DialStagger.
	Patience func() time.Duration
	// PingAfter is the interval between health checks.
	PingAfter time.Duration
	// PingTimeout bounds a health check, in addition to the network's delay.
	PingTimeout time.Duration
	// Heartbeats is for nodes, which are many. It replaces most health checks by the stream of
	// [HeartbeatService], and closes the connections that are no longer used.
	Heartbeats bool
	// Dialer opens the connections. The default is [dialer.Server].
	Dialer dialer.Dialer
	// AddMetadata, if set, is applied to the context of every RPC.
	AddMetadata func(context.Context) context.Context
	// Logger receives connection and stream events. The default discards them.
	Logger *slog.Logger
}

func (c Config) withDefaults() Config {
	c.CallTimeout = cmp.Or(c.CallTimeout, DefaultCallTimeout)
	c.OutageTimeout = cmp.Or(c.OutageTimeout, DefaultOutageTimeout)
	c.DialTimeout = cmp.Or(c.DialTimeout, DefaultDialTimeout)
	c.DialStagger = cmp.Or(c.DialStagger, dialStagger)
	c.PingAfter = cmp.Or(c.PingAfter, DefaultPingAfter)
	c.PingTimeout = cmp.Or(c.PingTimeout, DefaultPingTimeout)
	c.Logger = cmp.Or(c.Logger, slog.New(slog.DiscardHandler))
	if c.Dialer == nil {
		c.Dialer = dialer.Server{}
	}
	return c
}
