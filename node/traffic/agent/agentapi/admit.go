package agentapi

import (
	"context"
	"sync"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/node/control"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/proto/trivet/node/v1/nodesvc"
	"trivet/tunnel"
)

const (
	// strangersPerSecond bounds the questions about sessions that the manager has
	// not admitted lately, strangersAtOnce how many may come together: each can
	// cost the leader a look.
	strangersPerSecond, strangersAtOnce = 20, 200
	// admittedFor is how long an admitted session is no stranger, maxAdmitted how
	// many of them are remembered.
	admittedFor = time.Minute
	maxAdmitted = 4096
	// admitTimeout bounds a question.
	admitTimeout = 5 * time.Second
)

// Admitter asks the manager whether clients may use the agent of a pod. Its
// methods may be called from any goroutine.
type Admitter struct {
	pod       string
	pool      *control.Pool
	strangers *rate.Limiter

	mu       sync.Mutex
	admitted map[string]time.Time // guarded by mu; when last, by session
}

// NewAdmitter makes one for the pod with that uid.
func NewAdmitter(pool *control.Pool, pod string) *Admitter {
	return &Admitter{
		pod: pod, pool: pool, strangers: rate.NewLimiter(strangersPerSecond, strangersAtOnce),
		admitted: make(map[string]time.Time),
	}
}

// Admit returns why a client may not be here, or not connect from the pod to
// destination, an address with a port, if that is not empty.
func (a *Admitter) Admit(ctx context.Context, session, destination string) error {
	if session == "" || len(session) > tunnel.MaxSessionID {
		return errs.New(codes.NotFound, "SESSION_NOT_FOUND", "session %.64q not found", session).WithHint("send the session that ArriveAsClient returned")
	}
	if !a.isAdmitted(session) && !a.strangers.Allow() {
		return errs.New(codes.ResourceExhausted, ReasonFull, "too many clients come to this agent at once").WithRetry(time.Second)
	}
	ctx, cancel := context.WithTimeout(ctx, admitTimeout)
	defer cancel()
	req := &nodev1.AdmitClientRequest{SessionId: session, PodUid: a.pod, Destination: destination}
	server := a.pool.Current()
	err := ask(ctx, server, req)
	if control.IsGone(err) && ctx.Err() == nil {
		err = ask(ctx, a.pool.After(server), req)
	}
	if err == nil {
		a.remember(session)
	}
	return err
}

func ask(ctx context.Context, server *control.Server, req *nodev1.AdmitClientRequest) error {
	conn, err := server.Control()
	if err != nil {
		return err
	}
	_, err = nodesvc.NewNodeControlClient(conn).AdmitClient(ctx, req)
	return err
}

func (a *Admitter) isAdmitted(session string) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return time.Since(a.admitted[session]) < admittedFor
}

func (a *Admitter) remember(session string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if len(a.admitted) >= maxAdmitted {
		for s, at := range a.admitted {
			if time.Since(at) >= admittedFor {
				delete(a.admitted, s)
			}
		}
	}
	if len(a.admitted) < maxAdmitted {
		a.admitted[session] = time.Now()
	}
}
