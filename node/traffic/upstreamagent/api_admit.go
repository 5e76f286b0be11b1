//go:build linux

package upstreamagent

import (
	"context"
	"maps"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/limit"
	"trivet/internal/rpc/serverpool"
	"trivet/node/lease"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/proto/trivet/node/v1/nodesvc"
	"trivet/tunnel/upstream"
)

const (
	// These limit the admission checks per second for sessions that were not recently
	// admitted. Each check can cost a read on the leader.
	unknownSessionRate, unknownSessionBurst = 20, 200
	// An admitted session is exempt from the rate limit for admissionTTL. At most
	// maxAdmitted sessions are tracked.
	admissionTTL = time.Minute
	maxAdmitted  = 4096
	// maxChecks is the number of admission checks in progress. Further checks wait.
	maxChecks = 32
	// admitTimeout bounds one admission check.
	admitTimeout = 5 * time.Second
)

// An admitter checks with the manager whether clients may use a pod's agent. It is
// safe for concurrent use.
type admitter struct {
	pod            string
	pool           *serverpool.Pool
	leases         *lease.Table
	unknownLimiter *limit.Rate
	checks         *semaphore.Weighted

	mu       sync.Mutex
	admitted map[string]time.Time // guarded by mu; last admission by session
}

// newAdmitter returns an admitter for the pod with the given UID.
func newAdmitter(pool *serverpool.Pool, leases *lease.Table, pod string) *admitter {
	return &admitter{
		pod: pod, pool: pool, leases: leases, unknownLimiter: limit.NewRate(unknownSessionRate, unknownSessionBurst),
		checks: semaphore.NewWeighted(maxChecks), admitted: make(map[string]time.Time),
	}
}

// Admit returns an error unless the manager allows req. It fills in the pod.
func (a *admitter) Admit(ctx context.Context, req *nodev1.AdmitClientRequest) (*nodev1.AdmitClientResponse, error) {
	session := req.GetSessionId()
	if session == "" || len(session) > upstream.MaxSessionID {
		return nil, errs.New(codes.NotFound, "SESSION_NOT_FOUND", "session %.64q not found", session).
			WithHint("send the session that ArriveAsClient returned")
	}
	// Waiting comes first, so that most of a new client's burst finds its session admitted.
	if err := a.checks.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	defer a.checks.Release(1)
	if !a.isAdmitted(session) && !a.unknownLimiter.AllowSource(ctx) {
		return nil, errs.Errorf(codes.ResourceExhausted, "too many new clients for this agent").WithRetry(time.Second)
	}
	ctx, cancel := context.WithTimeout(ctx, admitTimeout)
	defer cancel()
	req.PodUid = a.pod
	resp, err := nodesvc.NewNodeControlClient(a.pool).AdmitClient(ctx, req)
	if err == nil {
		a.recordAdmission(session)
	}
	return resp, err
}

// Hold is Admit for a stream. The returned context is canceled, with the reason as its
// cause, when the client loses access. The hold lasts until ctx is done.
func (a *admitter) Hold(ctx context.Context, session, destination string) (context.Context, error) {
	if _, err := a.Admit(ctx, &nodev1.AdmitClientRequest{SessionId: session, Destination: destination}); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancelCause(ctx)
	release, err := a.leases.Hold(lease.Access{Session: session, PodUID: a.pod, Destination: destination}, cancel)
	if err != nil {
		cancel(err)
		return nil, err
	}
	context.AfterFunc(ctx, release)
	return ctx, nil
}

func (a *admitter) isAdmitted(session string) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return time.Since(a.admitted[session]) < admissionTTL
}

func (a *admitter) recordAdmission(session string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if len(a.admitted) >= maxAdmitted {
		maps.DeleteFunc(a.admitted, func(_ string, at time.Time) bool { return time.Since(at) >= admissionTTL })
	}
	if len(a.admitted) < maxAdmitted {
		a.admitted[session] = time.Now()
	}
}

func isRefusal(err error) bool {
	code := errs.Code(err)
	return code == codes.NotFound || code == codes.PermissionDenied || errs.Reason(err) == "NAMESPACE_NOT_MANAGED"
}
