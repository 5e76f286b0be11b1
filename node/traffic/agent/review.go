//go:build linux

package agent

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/reflect/protoreflect"

	"trivet/internal/actor"
	"trivet/internal/errs"
	"trivet/internal/retry"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/proto/trivet/node/v1/nodesvc"
)

const (
	// reviewCooldown is how long a desired state may take to reflect a review. It also
	// caps the backoff after a failure.
	reviewCooldown = 2 * time.Second
	// reviewRetryDelay is the delay after the first failure.
	reviewRetryDelay = 100 * time.Millisecond
	// maxSending limits the reviews that a pod has in flight. Those of a namespace are also limited
	// by fairshare.MaxCalls.
	maxSending = 4
	// reviewWork is the CPU time of a review and of the desired state that answers it.
	reviewWork = 500 * time.Microsecond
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

// A reviewer goes through the listed intercepts in passes, and pauses while maxSending reviews
// are in flight.
type reviewer struct {
	// left is the number of intercepts that the current pass has yet to look at.
	left    int
	sending int
	// again asks for another pass. dueAt is zero unless timer will set it.
	again bool
	dueAt time.Time
	timer *actor.Timer
	// The intercepts that are not admitted have no reviewState. A pass includes them, and sets
	// refusing, unless it begins before refuseAt.
	refusing bool
	refuseAt time.Time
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

// sendReviews sends those of the driver's reviews that the manager needs, and the refusals of
// the intercepts that are not admitted.
func (a *agentActor) sendReviews(ctx *actor.Ctx[message]) {
	r, listed := &a.reviews, a.admitted.listed
	for r.left = min(r.left, len(listed)); r.sending < maxSending && (r.left > 0 || r.again); {
		if r.left == 0 {
			r.left, r.again, r.refusing = len(listed), false, !time.Now().Before(r.refuseAt)
			continue
		}
		intercept := listed[len(listed)-r.left]
		r.left--
		if s := a.admitted.states[intercept.GetId()]; s != nil {
			a.reviewAdmitted(ctx, s)
		} else {
			a.reviewRefused(ctx, intercept)
		}
	}
}

func (a *agentActor) reviewAdmitted(ctx *actor.Ctx[message], s *interceptState) {
	review := a.applied.reviews[s.GetId()]
	needed := needsReview(s.Intercept, a.cfg.Pod.UID, review.GetState()) || isOutdated(s.Intercept, a.cfg.Pod.UID, review)
	switch {
	case s.review.sending:
	case review == nil || !needed:
		// The next difference is a new one and need not wait.
		s.review = reviewState{}
	case review.GetState() != s.review.sent || !time.Now().Before(s.review.notBefore):
		a.sendReview(ctx, s, shallowCopy(review))
	default:
		a.reviewAt(ctx, s.review.notBefore)
	}
}

func (a *agentActor) reviewRefused(ctx *actor.Ctx[message], intercept *nodev1.Intercept) {
	switch err := a.admitted.refusalOf(intercept); {
	case err == nil || !needsReview(intercept, a.cfg.Pod.UID, nodev1.PodState_POD_STATE_FAILED):
	case a.reviews.refusing:
		a.reviews.refuseAt = time.Now().Add(reviewCooldown)
		a.sendReview(ctx, &interceptState{Intercept: intercept}, describeFailure(asRefusal(err)))
	default:
		a.reviewAt(ctx, a.reviews.refuseAt)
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
	a.cfg.Logger.Info("reviewing intercept", "intercept", s.GetId(), "state", stateLabels[review.GetState()], "message", review.GetMessage())
	ctx.Go("review", func(ctx context.Context) message {
		return reviewed{s, a.callReview(ctx, review)}
	})
}

func (a *Agent) callReview(ctx context.Context, review *nodev1.ReviewInterceptRequest) error {
	return a.report(ctx, review, func() error {
		if err := a.cfg.planning.Pace(ctx, reviewWork); err != nil {
			return err
		}
		ctx, cancel := context.WithTimeout(ctx, callTimeout)
		defer cancel()
		_, err := nodesvc.NewNodeControlClient(a.cfg.Pool).ReviewIntercept(ctx, review)
		return err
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
