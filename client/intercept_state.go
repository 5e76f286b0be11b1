package client

import (
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	sessionv1 "trivet/proto/trivet/session/v1"
)

// Messages of EventWaiting.
const (
	waitingForPods   = "waiting for the workload's pods to confirm"
	waitingForTunnel = "waiting for a tunnel to a node"
)

// leaseSlack is how much sooner than the client the manager may find a lease expired.
const leaseSlack = time.Second

// listIntercepts returns the intercepts whose stage satisfies want.
func (s *Session) listIntercepts(want func(stage) bool) []*Intercept {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.DeleteFunc(slices.Collect(maps.Values(s.intercepts)), func(it *Intercept) bool { return !want(it.stage) })
}

// applyState updates the intercepts from a message of the manager. The message is
// authoritative for the intercepts in claimed, whatever its revision, which a restore may lower.
func (s *Session) applyState(state *sessionv1.SessionState, claimed []*Intercept) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.latest, s.detachedAt = state, time.Time{}
	for name, it := range s.intercepts {
		info := findIntercept(state, name)
		switch {
		case it.stage == stageLost && info.GetId() != "":
			// A restore brought it back, or the response to its creation was lost.
			it.setStageLocked(stageInactive)
			it.updateLocked(info)
		case state.GetRevision() >= it.info.GetCreateRevision() || slices.Contains(claimed, it):
			it.updateLocked(info)
		}
	}
}

// findIntercept returns the named intercept, or nil.
func findIntercept(state *sessionv1.SessionState, name string) *sessionv1.Intercept {
	for _, info := range state.GetIntercepts() {
		if info.GetName() == name {
			return info
		}
	}
	return nil
}

// updateLocked applies the manager's view of the intercept, which is nil if it has none.
func (it *Intercept) updateLocked(info *sessionv1.Intercept) {
	if !it.stage.established() {
		return // while it is being created, info may describe an earlier one of the same name
	}
	if info == nil || info.GetState() == sessionv1.Intercept_STATE_ENDED {
		it.endLocked(stageRemoved, it.explainRemovalLocked(info.GetError()))
		return
	}
	before, cause := it.info, problemError(info.GetError())
	it.info, it.share = info, newMessageShare(it.spec, info)
	for _, w := range info.GetWarnings() {
		it.warnLocked(Event{Message: w.GetMessage(), Hint: w.GetHint(), Err: problemError(w)})
	}
	switch state := info.GetState(); {
	case state == sessionv1.Intercept_STATE_FAILED:
		it.endLocked(stageFailed, errs.New(cause.Code, cause.Reason, "intercept %q: %s", it.spec.Name, cause.Message).
			WithHint("%s", cause.Hint))
	case redirects(info) && !it.spec.hasPorts() && !it.spec.Replace && it.share == nil:
		it.endLocked(stageFailed, errs.Errorf(codes.InvalidArgument,
			"intercept %q would receive nothing: it has no port, and workload %s does not ask /consume-here",
			it.spec.Name, info.GetWorkload()).
			WithHint("add the port that your process listens on, for example --port 8080"))
	case redirects(info):
		// Only monitorReadiness activates an intercept, since that needs a carrier too.
	case state == before.GetState() && cause.Message == before.GetError().GetMessage():
		// The user knows this already.
	case state == sessionv1.Intercept_STATE_NO_PODS:
		it.setStageLocked(stageInactive)
		it.emit(Event{Kind: EventNoAgent, Message: cause.Message, Hint: cause.Hint, Err: cause})
	case it.s.away.Load():
		// The pods wait for a tunnel, of which the user knows.
	default:
		it.setStageLocked(stageInactive)
		it.emit(Event{Kind: EventWaiting, Message: waitingForPods})
	}
	it.s.checkReadiness()
}

// redirects reports whether the manager knows of a pod that redirects traffic.
func redirects(info *sessionv1.Intercept) bool {
	return info.GetState() == sessionv1.Intercept_STATE_ACTIVE || info.GetState() == sessionv1.Intercept_STATE_PARTIAL
}

func problemError(p *carrierv1.Problem) *errs.Error {
	return errs.New(codes.Code(p.GetCode()), p.GetReason(), "%s", p.GetMessage()).WithHint("%s", p.GetHint())
}

// explainRemovalLocked returns the error for an intercept that is gone. cause may be nil.
func (it *Intercept) explainRemovalLocked(cause *carrierv1.Problem) error {
	leaseExpired := !it.leaseEnd.IsZero() && time.Until(it.leaseEnd) < leaseSlack
	switch {
	case leaseExpired && cause.GetReason() != ReasonDeleted:
		return errs.New(codes.DeadlineExceeded, ReasonLeaseExpired, "lease of intercept %q expired", it.spec.Name)
	case cause == nil:
		return errs.New(codes.NotFound, ReasonRemoved, "intercept %q was removed", it.spec.Name)
	}
	return problemError(cause)
}

// fail ends the intercept with err. It remains on the manager until Close.
func (it *Intercept) fail(err error) {
	it.s.mu.Lock()
	defer it.s.mu.Unlock()
	it.endLocked(stageFailed, err)
}

// endLocked moves to stageFailed or stageRemoved because of err, unless the intercept has ended.
func (it *Intercept) endLocked(next stage, err error) {
	if it.stage.ended() {
		return
	}
	it.err = err
	it.setStageLocked(next)
	kind := EventFailed
	if next == stageRemoved {
		kind = EventRemoved
	}
	it.emit(Event{Kind: kind, Message: err.Error(), Hint: errs.From(err).Hint, Err: err})
}

// setStageLocked changes the stage and wakes the callers of WaitActive.
func (it *Intercept) setStageLocked(next stage) {
	if next.ended() && !it.stage.ended() {
		close(it.done)
	}
	if next == stageRemoved {
		delete(it.s.intercepts, it.spec.Name)
	}
	it.stage = next
	it.changed.Broadcast()
}

func (it *Intercept) currentStage() stage {
	it.s.mu.Lock()
	defer it.s.mu.Unlock()
	return it.stage
}
