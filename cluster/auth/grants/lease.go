//go:build linux

package grants

import (
	"context"
	"math"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/cluster/auth/roles"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/ticket"
	"trivet/internal/config/settings"
	"trivet/internal/errs"
	"trivet/internal/timing/tick"
	"trivet/proto/trivet/carrier/v1/carriersvc"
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
	return errs.New(codes.Unavailable, "NO_LEADER", "the server is unable to confirm your access, because it has no working quorum").
		WithHint("an operator must bring back a majority of the servers; their `trivet doctor` says how").WithRetry(time.Second)
}

// lease returns how long a decision on a current state is valid.
func (a *Authorizer) lease() time.Duration {
	return max(AccessLease(a.cfg.Core.Root()), minServerLease)
}

// remainingLease returns how much longer a decision on the local state is valid. A server that is
// halted or cut off misses revocations just as a node does.
func (a *Authorizer) remainingLease() time.Duration { return a.lease() - a.cfg.Core.Staleness() }

// needsLease reports whether a call must be refused on a state that is too old.
func needsLease(ctx context.Context, method string) bool {
	role := roles.Caller(ctx).Role
	// Operators repair the cluster, and the servers' own calls are how a lease returns.
	repairs := role == pki.RoleOperator || role == pki.RoleServer
	// Health checks tell callers to use another server.
	isHealthCheck := strings.HasPrefix(method, "/grpc.health.")
	// An offer grants nothing without a ticket, and is how an operator reaches a node during an outage.
	isOffer := method == carriersvc.Carriers_OfferService_FullMethodName
	return !repairs && !isHealthCheck && !isOffer
}

func (a *Authorizer) checkLease(ctx context.Context, method string) error {
	if !needsLease(ctx, method) || a.remainingLease() > 0 {
		return nil
	}
	// A server that has just started may not have asked its leader yet. Any other keeps asking, so its callers need not wait.
	if a.cfg.Core.Staleness() == math.MaxInt64 {
		a.catchUp(ctx)
	}
	if a.remainingLease() > 0 {
		return nil
	}
	return errLeaseEnded()
}

// endWithLease ends s when the lease does, unless stop is called first.
func (a *Authorizer) endWithLease(s *heldStream) (stop func()) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.leased[s] = true
	return func() {
		a.mu.Lock()
		defer a.mu.Unlock()
		delete(a.leased, s)
	}
}

// enforceLease ends the streams that need a lease whenever there is none, until ctx is done.
func (a *Authorizer) enforceLease(ctx context.Context) {
	for tick.Wait(ctx, time.Second) == nil {
		if a.remainingLease() > 0 {
			continue
		}
		a.mu.Lock()
		for s := range a.leased {
			s.cancel(revocation{errLeaseEnded()})
		}
		a.mu.Unlock()
	}
}
