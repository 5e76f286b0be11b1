package kubeaccess

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/kube"
	"trivet/internal/kube/kubelogin"
	"trivet/internal/rpc/dialer"
)

// startupGrace is how long denials count as temporary after an outage. An API server
// accepts requests before it has loaded its RBAC rules and ServiceAccounts.
const startupGrace = 30 * time.Second

// A Dialer reaches the servers of an installation through the API server. It implements
// [dialer.Dialer].
type Dialer struct {
	*Login
	forwarder *forwarder
	other     dialer.Dialer
	// downAt is when the API server was last unreachable.
	downAt atomic.Pointer[time.Time]
	// failures maps each server's forwardTarget to its latest failure.
	failures sync.Map
}

// redialInterval is how long a failed dial answers for further ones to the same pod. Pools
// and carriers retry several times a second, which is too often for a shared API server.
const redialInterval = time.Second

type failure struct {
	at  time.Time
	err error
}

// NewDialer returns a Dialer that passes addresses other than the servers' to other. The
// caller must close it.
func (l *Login) NewDialer(other dialer.Dialer) *Dialer {
	return &Dialer{Login: l, forwarder: newForwarder(l.cluster.client.Load), other: other}
}

// Connect combines [Cluster.Login] and [Login.NewDialer]. It is faster, because it
// prepares n connections to the first server meanwhile.
func (c *Cluster) Connect(ctx context.Context, req kubelogin.Request, other dialer.Dialer, n int) (*Dialer, error) {
	d := &Dialer{forwarder: newForwarder(c.client.Load), other: other}
	var err error
	d.Login, err = c.login(ctx, req, func(in *Installation) {
		for range n {
			d.prepare(in, in.Servers[0])
		}
	})
	if err != nil {
		d.Close()
		return nil, err
	}
	return d, nil
}

// Close releases the dialer's resources. It does not close connections.
func (d *Dialer) Close() { d.forwarder.Close() }

// Prepare speeds up an imminent Dial to address.
func (d *Dialer) Prepare(address string) { d.prepare(d.Installation(), address) }

func (d *Dialer) prepare(in *Installation, address string) {
	if target, ok := in.target(address); ok {
		d.forwarder.Prepare(target)
	}
}

// Dial connects to address, after logging in again if the certificate has expired.
func (d *Dialer) Dial(ctx context.Context, address string) (net.Conn, error) {
	if err := d.ensureUsable(ctx); err != nil {
		return nil, err
	}
	target, ok := d.Installation().target(address)
	if !ok {
		return d.other.Dial(ctx, address)
	}
	if last, ok := d.failures.Load(target); ok && time.Since(last.(failure).at) < redialInterval {
		return nil, last.(failure).err
	}
	conn, err := d.forward(ctx, target)
	if errs.Reason(err) == kube.ReasonUnauthorized && ctx.Err() == nil {
		d.cluster.reload()
		conn, err = d.forward(ctx, target)
	}
	if err != nil && ctx.Err() == nil {
		d.failures.Store(target, failure{time.Now(), err})
	}
	return conn, err
}

func (d *Dialer) forward(ctx context.Context, target forwardTarget) (net.Conn, error) {
	if err := d.cluster.Authenticate(ctx); err != nil {
		return nil, err
	}
	conn, err := d.forwarder.Dial(ctx, target)
	switch reason := errs.Reason(err); reason {
	case kube.ReasonUnavailable:
		d.downAt.Store(new(time.Now()))
	case kube.ReasonForbidden, kube.ReasonUnauthorized:
		if at := d.downAt.Load(); at != nil && time.Since(*at) < startupGrace {
			err = errs.New(codes.Unavailable, reason, "%w", err).WithHint("the API server may still be starting")
		}
	}
	return conn, err
}

// Patience returns how long a dial may take before it counts as slow, judging by the latest
// connection to the API server.
func (d *Dialer) Patience() time.Duration { return d.forwarder.patience() }
