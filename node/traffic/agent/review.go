//go:build linux

package agent

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/reflect/protoreflect"

	"trivet/internal/actor"
	"trivet/internal/errs"
	"trivet/internal/timing/retry"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/proto/trivet/node/v1/nodesvc"
)

const (
	// reviewCooldown is how long a desired state may take to reflect a review. It also
	// caps the backoff after a failure.
	reviewCooldown = 2 * time.Second
	// reviewRetryDelay is the delay after the first failure.
	reviewRetryDelay = 100 * time.Millisecond
	// maxSending limits the reviews that a pod has in flight.
	maxSending = 4
)

// reviewState tracks the reviews of an intercept. At most one is in flight, so they
// arrive in order.
type reviewState struct {
	sending bool
	// sent is the state in the last review, which is not repeated before notBefore.
	sent      nodev1.PodState
	notBefore time.Time
	backoff   retry.Backoff
}

// A reviewer goes through the intercepts in passes. A pass ends early when maxSending reviews are
// in flight, and each result starts another.
type reviewer struct {
	sending int
	// again asks for another pass. dueAt is zero unless timer will set it.
	again bool
	dueAt time.Time
	timer *actor.Timer
}

// needsReview reports whether the manager has yet to learn that a pod is in state.
func needsReview(intercept *nodev1.Intercept, pod string, state nodev1.PodState) bool {
	switch intercept.GetState() {
	case nodev1.Intercept_STATE_WAITING:
		// After a failure, the intercept waits for other pods.
		return state == nodev1.PodState_POD_STATE_INTERCEPTED || intercept.GetPods()[pod] != state
	case nodev1.Intercept_STATE_ACTIVE:
		return intercept.GetPods()[pod] != state
	}
	return false
}

// isOutdated reports whether the manager has other bypassing connections on record than review.
func isOutdated(intercept *nodev1.Intercept, pod string, review *nodev1.ReviewInterceptRequest) bool {
	return intercept.GetState() == nodev1.Intercept_STATE_ACTIVE && intercept.GetBypassing()[pod] != review.GetBypassing()
}

// sendReviews sends each of the driver's reviews that the manager needs.
func (a *agentActor) sendReviews(ctx *actor.Ctx[message]) {
	if !a.reviews.again {
		return
	}
	a.reviews.again = false
	for _, s := range a.tracked.states {
		if a.reviews.sending == maxSending {
			return
		}
		a.reviewIfNeeded(ctx, s)
	}
}

func (a *agentActor) reviewIfNeeded(ctx *actor.Ctx[message], s *interceptState) {
	review := a.applied.reviews[s.GetId()]
	needed := needsReview(s.Intercept, a.cfg.Pod.UID, review.GetState()) || isOutdated(s.Intercept, a.cfg.Pod.UID, review)
	switch {
	case s.review.sending:
		// Its result starts another pass.
	case review == nil || !needed:
		// The next difference is a new one and need not wait.
		s.review = reviewState{}
	case review.GetState() != s.review.sent || !time.Now().Before(s.review.notBefore):
		a.sendReview(ctx, s, shallowCopy(review))
	default:
		a.reviewAt(ctx, s.review.notBefore)
	}
}

// reviewAt asks for another pass at about the given time.
func (a *agentActor) reviewAt(ctx *actor.Ctx[message], at time.Time) {
	if r := &a.reviews; r.dueAt.IsZero() || at.Before(r.dueAt.Add(-reviewRetryDelay)) {
		wait := max(time.Until(at), reviewRetryDelay)
		r.dueAt = time.Now().Add(wait)
		if r.timer != nil {
			r.timer.Stop()
		}
		r.timer = ctx.After(wait, reviewsDue{})
	}
}

// shallowCopy returns a copy of review that shares its environment.
func shallowCopy(review *nodev1.ReviewInterceptRequest) *nodev1.ReviewInterceptRequest {
	c := new(nodev1.ReviewInterceptRequest)
	review.ProtoReflect().Range(func(field protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		c.ProtoReflect().Set(field, v)
		return true
	})
	return c
}

func (a *agentActor) sendReview(ctx *actor.Ctx[message], s *interceptState, review *nodev1.ReviewInterceptRequest) {
	s.review.sending, s.review.sent = true, review.GetState()
	a.reviews.sending++
	review.SessionId, review.Intercept = a.session.get(), s.GetId()
	a.cfg.Metrics.reviews.WithLabelValues(stateLabels[review.GetState()]).Inc()
	a.cfg.Logger.Info("reviewing intercept",
		"intercept", s.GetId(), "state", stateLabels[review.GetState()], "message", review.GetMessage())
	ctx.Go("review", func(ctx context.Context) message {
		_, err := nodesvc.NewNodeControlClient(a.cfg.Pool).ReviewIntercept(ctx, review)
		return reviewed{s, err}
	})
}

func (a *agentActor) onReviewed(m reviewed) {
	r, wait := &m.intercept.review, reviewCooldown
	// NotFound means that the intercept is about to leave the desired state.
	if m.err != nil && errs.Code(m.err) != codes.NotFound {
		a.cfg.Logger.Warn("failed to send review; retrying", "intercept", m.intercept.GetId(), "err", m.err)
		r.backoff.Min, r.backoff.Max = reviewRetryDelay, reviewCooldown
		wait = r.backoff.Next()
	}
	r.sending, r.notBefore = false, time.Now().Add(wait)
	a.reviews.sending--
	a.reviews.again = true
}
