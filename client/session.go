package client

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/client/capture"
	"trivet/internal/errs"
	sessionv1 "trivet/proto/trivet/session/v1"
	"trivet/proto/trivet/session/v1/sessionsvc"
	"trivet/tunnel/carrier"
)

// Defaults for [SessionOptions].
const (
	DefaultHeartbeatInterval = 10 * time.Second
	DefaultRequestRate       = 100
	DefaultMaxConns          = carrier.DefaultMaxStreams
)

// SessionOptions configures a [Session].
type SessionOptions struct {
	// Name identifies the user, conventionally as user@host. See [UserName].
	Name string
	// Version is the program's version, for display only.
	Version string
	// Namespace is the default namespace for intercepts. It defaults to that of the
	// pool's context, or [DefaultNamespace].
	Namespace string
	// HeartbeatInterval is the time between session heartbeats.
	HeartbeatInterval time.Duration
	// MaxConns limits the open connections per node. Further connections wait.
	MaxConns int
	// RequestRate is the sustained number of [EventRequest] per second, beyond which
	// requests are reported by [EventOmitted]. A burst may be five times as large.
	RequestRate int
	// Capture, if set, receives the headers and bodies of intercepted HTTP requests.
	Capture *capture.Store
	// Route selects how carriers reach nodes. The default is RouteAuto.
	Route Route
	// Log receives diagnostics that are too detailed for events. The default discards
	// them.
	Log *slog.Logger
}

func (o SessionOptions) withDefaults() SessionOptions {
	o.HeartbeatInterval = cmp.Or(o.HeartbeatInterval, DefaultHeartbeatInterval)
	o.RequestRate = cmp.Or(o.RequestRate, DefaultRequestRate)
	o.MaxConns = cmp.Or(o.MaxConns, DefaultMaxConns)
	o.Log = cmp.Or(o.Log, slog.New(slog.DiscardHandler))
	return o
}

// A Session owns intercepts and serves their connections. It reconnects
// automatically until it is closed.
type Session struct {
	pool      *Pool
	opts      SessionOptions
	api       sessionsvc.SessionsClient // fails over
	events    *eventQueue
	backlog   *backlog
	forwarder *forwarder
	carriers  *carrierSet
	recheck   chan struct{} // wakes monitorReadiness
	// away is set while the session cannot receive traffic. awayChanged wakes sendRequests.
	away        atomic.Bool
	awayChanged chan struct{}
	// previousIDs holds the former IDs, newest first. Only run uses it.
	previousIDs []string

	stop context.CancelFunc
	wg   sync.WaitGroup

	mu         sync.Mutex
	id         string                  // guarded by mu
	latest     *sessionv1.SessionState // guarded by mu; nil without a stream
	detachedAt time.Time               // guarded by mu; when the stream ended, or zero while there is one
	intercepts map[string]*Intercept   // guarded by mu; by name
	closed     bool                    // guarded by mu
}

// OpenSession creates a session on the manager. Its stream opens in the background;
// see [EventConnected]. The caller must close the session before closing pool.
func OpenSession(ctx context.Context, pool *Pool, opts SessionOptions) (*Session, error) {
	opts.Namespace = cmp.Or(opts.Namespace, pool.namespace)
	if opts.Route != RouteDirect {
		pool.prepareRelays(preparedCarriers)
	}
	s := &Session{
		pool:        pool,
		opts:        opts.withDefaults(),
		api:         sessionsvc.NewSessionsClient(pool),
		events:      newEventQueue(),
		backlog:     newBacklog(),
		recheck:     make(chan struct{}, 1),
		awayChanged: make(chan struct{}, 1),
		intercepts:  map[string]*Intercept{},
	}
	id, err := s.openWithinLimit(ctx)
	if err != nil {
		return nil, err
	}
	s.id = id
	runCtx, stop := context.WithCancel(context.WithoutCancel(ctx))
	s.stop = stop
	s.forwarder = newForwarder(s)
	s.carriers = newCarrierSet(s)
	s.wg.Go(func() { s.monitorReadiness(runCtx) })
	s.wg.Go(func() { s.run(runCtx) })
	return s, nil
}

// ID returns the current session ID, which changes with every [EventRenewed].
func (s *Session) ID() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.id
}

// Next waits for the next event. After Close, it returns the remaining events and
// then [io.EOF].
func (s *Session) Next(ctx context.Context) (Event, error) {
	s.backlog.finish()
	e, err := s.events.next(ctx)
	if e.Kind == EventCaught {
		s.backlog.begin(e.ID)
	}
	return e, err
}

// Close ends the session and its intercepts on the manager, and closes its connections.
// ctx bounds the RPC. If it fails, Close returns an error and the manager eventually
// expires the session.
func (s *Session) Close(ctx context.Context) error {
	s.mu.Lock()
	closed, intercepts := s.closed, slices.Collect(maps.Values(s.intercepts))
	s.closed = true
	s.mu.Unlock()
	if closed {
		return nil
	}
	defer s.events.close()
	intercepts = slices.DeleteFunc(intercepts, func(it *Intercept) bool { return !it.abandon() })
	// Stop first, or the end of the stream would renew the session.
	s.stop()
	s.wg.Wait()
	_, err := s.api.CloseSession(ctx, &sessionv1.CloseSessionRequest{SessionId: s.ID()})
	// Close the carriers last, or nodes would hold new connections for a client that may return.
	s.carriers.close()
	s.forwarder.requests.summarize()
	if err != nil {
		return fmt.Errorf("end session: %w", err)
	}
	for _, it := range intercepts {
		it.reportClosed()
	}
	return nil
}

func (s *Session) emit(e Event) {
	e.Time = time.Now()
	s.events.put(e)
}

// open creates a session on the manager and returns its ID.
func (s *Session) open(ctx context.Context) (string, error) {
	o := s.opts
	session, err := s.api.OpenSession(ctx, &sessionv1.OpenSessionRequest{Name: o.Name, Version: o.Version, Namespace: o.Namespace})
	if err != nil {
		return "", fmt.Errorf("open session: %w", err)
	}
	return session.GetId(), nil
}

// openWithinLimit is like open, but retries for a while at the limit on sessions. The manager
// replaces the session of a killed client only once it has been absent for about five seconds.
func (s *Session) openWithinLimit(ctx context.Context) (string, error) {
	const attempts, interval = 10, time.Second
	for attempt := 1; ; attempt++ {
		id, err := s.open(ctx)
		if errs.Code(err) != codes.ResourceExhausted || attempt == attempts || !sleep(ctx, interval, nil) {
			return id, err
		}
	}
}
