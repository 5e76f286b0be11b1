//go:build linux

package grants

import (
	"context"
	"fmt"
	"iter"
	"slices"
	"time"

	"trivet/fsm"
	"trivet/internal/config/settings"
	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// recheckInterval, the lifetime of a cached review and its timeout add up to less
	// than the 30 s within which an RBAC change takes effect.
	recheckInterval = 5 * time.Second
	// settleDelay schedules a second round after a change, for requests that were in
	// progress during the first.
	settleDelay = time.Second
)

// Run rechecks streams and, on the leader, intercepts until ctx is done.
func (a *Authorizer) Run(ctx context.Context) {
	wg, ctx := panics.WithContext(ctx)
	defer wg.Stop()
	defer a.startRound() // interrupts checks in progress
	wg.Go(func() {
		for round := range a.rounds(ctx) {
			if a.cfg.IsLeader() && a.cfg.Core.Root().Len(fsm.TableIntercepts) > 0 {
				a.catchUp(ctx) // a new leader may still be applying the log
				a.recheckIntercepts(ctx, round)
			}
			a.rechecked.Store(new(time.Now()))
		}
	})
	wg.Go(func() { a.enforceLease(ctx) })
	cursor := a.cfg.Core.WatchFrom(a.cfg.Core.Root())
	for due := time.Now().Add(settleDelay); ; {
		select {
		case <-ctx.Done():
			return
		case <-time.After(time.Until(due)):
			due = time.Now().Add(recheckInterval)
			a.startRound()
		case <-cursor.WaitFor("", startsRound):
			b := cursor.Next()
			switch {
			case b.Resync || slices.ContainsFunc(b.Events, affectsAccess):
				due = time.Now().Add(settleDelay)
				a.startRound()
			case slices.ContainsFunc(b.Events, revokesIntercept) && time.Until(due) > settleDelay:
				// Users can cause any number of these, so they share a round.
				due = time.Now().Add(settleDelay)
			}
		}
	}
}

// Probe returns an error if [Authorizer.Run] no longer completes its rounds.
func (a *Authorizer) Probe() error {
	// A round may wait for the API server until the next one begins, and then for its writes.
	const overdue = 3 * recheckInterval
	if age := time.Since(*a.rechecked.Load()); age > overdue {
		return fmt.Errorf("the last round of checks ended %s ago", age)
	}
	return nil
}

func startsRound(_ *fsm.Root, e fsm.Event) bool { return affectsAccess(e) || revokesIntercept(e) }

func affectsAccess(e fsm.Event) bool {
	clusterInfo := e.Table == fsm.TableConfig && settings.IsNetwork(e.Key)
	return e.Table == fsm.TablePolicies || e.Table == fsm.TableIdentities || clusterInfo
}

func revokesIntercept(e fsm.Event) bool {
	row, _ := e.New.(*commandv1.InterceptRow)
	return row.GetRevoked()
}

// startRound cancels the checks of the previous round, so that a slow API server cannot
// delay a policy change.
func (a *Authorizer) startRound() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.endRound()
	a.round, a.endRound = context.WithCancel(withRecheck(context.Background(), ""))
}

// rounds yields the context of the current round and of later ones until ctx is done.
func (a *Authorizer) rounds(ctx context.Context) iter.Seq[context.Context] {
	return func(yield func(context.Context) bool) {
		for ctx.Err() == nil {
			a.mu.Lock()
			round := a.round
			a.mu.Unlock()
			if !yield(round) {
				return
			}
			select {
			case <-round.Done():
			case <-ctx.Done():
			}
		}
	}
}

// Hold ends the streaming RPC of ctx when check returns a denial or an error with
// ReasonChanged. It calls check in each round, on a goroutine that ends with the RPC. The
// context passed to check does not identify the caller. If the checks stop, the RPC ends with its lease.
func (a *Authorizer) Hold(ctx context.Context, check func(context.Context) error) {
	stream := ctx.Value(streamKey{}).(*heldStream)
	go func() {
		// A stream whose access is no longer checked must end.
		defer panics.Recover(func(err error) { stream.cancel(revocation{err}) })
		expiry := time.AfterFunc(a.lease(), func() { stream.cancel(revocation{errLeaseEnded()}) })
		defer expiry.Stop()
		for round := range a.rounds(ctx) {
			err := check(withoutWaiting(round))
			if !IsDenied(err) && a.cfg.RBAC != nil {
				err = check(round)
			}
			if IsDenied(err) || errs.Reason(err) == ReasonChanged {
				stream.cancel(revocation{err})
				return
			}
			expiry.Reset(a.lease())
		}
	}()
}

// withoutWaiting returns a context for a first pass that makes only the decisions that do
// not have to wait for the API server.
func withoutWaiting(round context.Context) context.Context {
	ctx, cancel := context.WithCancel(round)
	cancel()
	return ctx
}
