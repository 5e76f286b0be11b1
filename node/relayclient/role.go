package relayclient

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/timing/tick"
	"trivet/node/lease"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/tunnel/carrier"
)

// loginInterval is how soon a stream notices that its carrier has a new certificate.
const loginInterval = time.Second

var (
	errTooManyConns = errs.Errorf(codes.ResourceExhausted,
		"too many connections read rows on this node (limit %d for each user)", maxIdentityConns)
	errNewLogin = errs.Errorf(codes.Unavailable, "the user has logged in again")
)

// roleOf returns the access on which a connection depends. The client role grants nothing by
// itself, so a client is an observer.
func roleOf(peer carrier.Peer) lease.Access {
	return lease.Access{
		Client:   peer.ID.String(),
		User:     pki.Attributes(peer.TLS.PeerCertificates[0]),
		Observer: peer.ID.Role == pki.RoleClient,
	}
}

// HoldView waits for the manager to say which workloads a client may observe. current returns the latest
// answer until release is called. end is as in [lease.Table.Hold].
func (l *Listener) HoldView(
	ctx context.Context, peer carrier.Peer, end func(error),
) (current func() *carrierv1.View, release func(), err error) {
	access := roleOf(peer)
	release, err = l.leases.Hold(access, end)
	if err != nil {
		return nil, nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	if err := l.leases.Confirm(ctx, access); err != nil {
		release()
		return nil, nil, err
	}
	return func() *carrierv1.View { return l.leases.View(access) }, release, nil
}

// Admit implements streamrpc.Gatekeeper. Relays cannot see certificates, so the node must
// ask the manager whether RBAC still gives a Kubernetes user the role in one.
func (l *Listener) Admit(ctx context.Context, peer carrier.Peer) error {
	if !peer.ID.IsKubernetes() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	return l.leases.Confirm(ctx, roleOf(peer))
}

// Monitor implements streamrpc.Gatekeeper.
func (l *Listener) Monitor(ctx context.Context, peer func() carrier.Peer) error {
	if first := peer(); roleOf(first).Observer {
		if !l.observers.TryAcquire(first.ID.String()) {
			return errTooManyConns
		}
		defer l.observers.Release(first.ID.String())
	}
	held, end := context.WithCancelCause(ctx)
	defer end(nil)
	for login := peer(); held.Err() == nil; {
		release, err := l.leases.Hold(roleOf(login), end)
		if err != nil {
			return err
		}
		login = l.waitLogin(held, login, peer, end)
		release()
	}
	if ctx.Err() != nil {
		return nil
	}
	return context.Cause(held)
}

// waitLogin returns the user's next login with other groups, or old when ctx is done. The
// manager must confirm it, or changing certificates would prolong a lease during an outage.
func (l *Listener) waitLogin(ctx context.Context, old carrier.Peer, peer func() carrier.Peer, end func(error)) carrier.Peer {
	for tick.Wait(ctx, loginInterval) == nil {
		next := peer()
		if roleOf(next) == roleOf(old) {
			continue
		}
		if roleOf(old).Observer {
			// The calls of a connection have the view of its first login, whose groups may be lost.
			end(errNewLogin)
			break
		}
		switch err := l.Admit(ctx, next); errs.Code(err) {
		case codes.OK:
			return next
		case codes.PermissionDenied:
			end(err)
		}
	}
	return old
}
