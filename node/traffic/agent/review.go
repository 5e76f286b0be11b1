package agent

import (
	"context"
	"net/netip"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"trivet/internal/actor"
	"trivet/internal/interceptmd"
	"trivet/node/traffic/forward"
	"trivet/node/traffic/steal"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
)

const (
	// reviewCooldown is how long after a successful review a snapshot that still
	// shows the intercept waiting is considered stale.
	reviewCooldown = 2 * time.Second
	// reviewRetryDelay is the delay after a failed review RPC.
	reviewRetryDelay = 100 * time.Millisecond
	// approvalDelay is how long a pod whose container is not running leaves the approval
	// to other pods.
	approvalDelay = 3 * time.Second
)

// reviewState tracks the review of a waiting intercept.
type reviewState struct {
	sending bool
	// until is the earliest time to send it.
	until time.Time
}

// deferApproval reports whether the approval of t must wait. The first approval supplies the
// environment, which should not come from a pod that is stuck in a rollout.
func (a *agentActor) deferApproval(ctx *actor.Ctx[Msg], t forward.Target) bool {
	if c := findContainer(a.cfg.Pod, t.Container); c.Spec == nil || c.PID() > 0 {
		return false
	}
	if a.reviews[t.Intercept] == nil {
		a.reviews[t.Intercept] = &reviewState{until: time.Now().Add(approvalDelay)}
		ctx.After(approvalDelay, recheck{})
	}
	return time.Now().Before(a.reviews[t.Intercept].until)
}

// approvalReview returns the review that activates s.
func (a *agentActor) approvalReview(port forward.Port, s forward.Target, existingNote string) *manager.ReviewInterceptRequest {
	message := "confirmed by node " + a.cfg.Node + " (" + a.pod.Backend.Name() + ")"
	if port.Protocol == steal.TCP {
		if err := a.pod.Backend.CheckSourceIP(netip.AddrPortFrom(a.cfg.Pod.IP, port.Number)); err != nil {
			message += "; " + err.Error()
		}
	}
	if existingNote != "" {
		message += "; " + existingNote
	}
	req := &manager.ReviewInterceptRequest{
		Disposition:       manager.InterceptDispositionType_ACTIVE,
		Message:           message,
		PodIp:             a.cfg.Pod.IP.String(),
		MechanismArgsDesc: argsDescription[port.Protocol],
	}
	for _, c := range a.cfg.Pod.Containers {
		if c.Name != s.Container {
			continue
		}
		info, err := describeContainer(a.cfg.Pod, c, new(maxEnvironment))
		if err != nil {
			a.pod.Warn(s, forward.Warning{Message: err.Error(), Hint: "set the missing variables locally"})
			// A short command can exit before that warning arrives.
			req.Metadata = map[string]string{interceptmd.KeyEnvironmentWarning: err.Error()}
		}
		req.Environment = info.GetEnvironment()
		if s.Native {
			continue
		}
		req.SftpPort, req.MountPoint, req.Mounts = sftpPort(a.cfg.Pod), info.GetMountPoint(), info.GetMounts()
		if req.SftpPort == 0 && len(c.Volumes()) > 0 {
			req.Message += "; volumes are not mounted: the pod has no address of its own"
		}
	}
	if !s.Native {
		for _, w := range a.pod.Warnings(s.Intercept) {
			req.Message += "; " + w.String()
		}
	}
	return req
}

// rejectionReview returns a review that rejects an intercept with message.
func rejectionReview(message string) *manager.ReviewInterceptRequest {
	return &manager.ReviewInterceptRequest{
		Disposition: manager.InterceptDispositionType_AGENT_ERROR, Message: message,
	}
}

// submitReview sends req unless a review of the intercept is in flight or was just
// sent.
func (a *agentActor) submitReview(ctx *actor.Ctx[Msg], intercept string, req *manager.ReviewInterceptRequest) {
	id := a.session.Load()
	if id == nil || !a.snapshotCurrent {
		return // the next snapshot triggers the review
	}
	r := a.reviews[intercept]
	if r != nil && (r.sending || time.Now().Before(r.until)) {
		return
	}
	a.reviews[intercept] = &reviewState{sending: true}
	req.Id, req.Session = intercept, &manager.SessionInfo{SessionId: *id}
	a.cfg.Metrics.reviews.WithLabelValues(req.GetDisposition().String()).Inc()
	a.cfg.Logger.Info("reviewing intercept", "intercept", intercept,
		"disposition", req.GetDisposition().String(), "message", req.GetMessage())
	pool := a.cfg.Pool
	ctx.Go("review", func(ctx context.Context) Msg {
		ctx, cancel := context.WithTimeout(ctx, callTimeout)
		defer cancel()
		_, err := managersvc.NewManagerClient(pool).ReviewIntercept(ctx, req)
		return reviewed{intercept, err}
	})
}

func (a *agentActor) onReviewed(ctx *actor.Ctx[Msg], m reviewed) {
	r := a.reviews[m.intercept]
	if r == nil {
		return // no longer waiting
	}
	r.sending = false
	wait := reviewCooldown
	switch status.Code(m.err) {
	case codes.OK, codes.NotFound: // NotFound: the intercept was removed
	default:
		wait = reviewRetryDelay
		a.cfg.Logger.Warn("failed to send review; retrying", "intercept", m.intercept, "err", m.err)
	}
	r.until = time.Now().Add(wait)
	ctx.After(wait, recheck{})
}

// pruneReviews drops the state of intercepts that are no longer waiting, so that
// they are reviewed immediately if they wait again.
func (a *agentActor) pruneReviews() {
	waiting := map[string]bool{}
	for _, info := range a.intercepts {
		if info.GetDisposition() == manager.InterceptDispositionType_WAITING {
			waiting[info.GetId()] = true
		}
	}
	for id := range a.reviews {
		if !waiting[id] {
			delete(a.reviews, id)
		}
	}
}
