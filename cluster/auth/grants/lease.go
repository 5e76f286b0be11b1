//go:build linux

package grants

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/cluster/auth/roles"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/ticket"
	"trivet/internal/config/settings"
	"trivet/internal/errs"
)

// minServerLease spans several rounds, because each round renews the leases of a server's streams.
const minServerLease = 4 * recheckInterval

// AccessLease returns how long access lasts while it cannot be confirmed.
func AccessLease(root *fsm.Root) time.Duration {
	row, _ := root.Config(settings.KeyAccessLease)
	if row != nil {
		if lease, err := settings.ParseAccessLease(row.GetValue()); err == nil {
			return lease
		}
	}
	return ticket.DefaultAccessLease
}

func errLeaseEnded() error {
	return errs.New(codes.Unavailable, "NO_LEADER", "the server has been unable to confirm your access for too long").
		WithHint("an operator must repair the servers; see `trivet doctor`").WithRetry(time.Second)
}

// remainingLease returns how much longer a decision on the local state is valid. A server that is
// halted or cut off misses revocations just as a node does.
func (a *Authorizer) remainingLease() time.Duration {
	return max(AccessLease(a.cfg.Core.Root()), minServerLease) - a.cfg.Core.Staleness()
}

// CheckLease returns an error if the local state is too old to decide about the caller of an RPC.
func (a *Authorizer) CheckLease(ctx context.Context) error {
	// Operators must be able to repair the cluster, and they reach nodes' logs through it.
	role := roles.Caller(ctx).Role
	if role == pki.RoleOperator || role == pki.RoleNode || a.remainingLease() > 0 {
		return nil
	}
	return errLeaseEnded()
}
