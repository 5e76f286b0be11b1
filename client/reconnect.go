package client

import (
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/rpc/serverpool"
	sessionv1 "trivet/proto/trivet/session/v1"
	"trivet/proto/trivet/session/v1/sessionsvc"
)

const (
	// maxPreviousIDs is the number of former IDs that a session remembers.
	maxPreviousIDs = 4
	// recreateGrace is how long to wait for nodes to report a workload again after the
	// manager has lost its state.
	recreateGrace = 30 * time.Second
	// electionGrace is how long the servers may lack a leader before the user is told.
	electionGrace = 10 * time.Second
	// recreateInterval is the time between attempts to recreate an intercept.
	recreateInterval = time.Second
)

// A watch is a WatchSession stream that has delivered its first state.
type watch struct {
	stream  sessionsvc.Sessions_WatchSessionClient
	first   *sessionv1.SessionState
	claimed []*Intercept // the intercepts that the first request named
}

// run keeps the session attached to a server until ctx is done.
func (s *Session) run(ctx context.Context) {
	var lossReported, outageReported, limitReported, quorumReported bool
	serve := func(ctx context.Context, conn *serverpool.Conn) error {
		outageReported = false
		w, err := s.attach(ctx, conn)
		// A session that was replaced while the client slept cannot return until another one ends.
		if errs.Code(err) == codes.ResourceExhausted && !limitReported {
			limitReported = true
			e := errs.From(err)
			s.emit(Event{Kind: EventWarning, Message: "no requests arrive until there is room: " + e.Message, Hint: e.Hint, Err: e})
		}
		if err != nil {
			return err
		}
		lossReported, limitReported, quorumReported = false, false, false
		s.emit(Event{Kind: EventConnected, Server: conn.Server, Address: conn.Address})
		return s.follow(ctx, w)
	}
	report := func(conn *serverpool.Conn, err error) {
		e := errs.From(err)
		// On Kubernetes, the pool logs in again.
		revoked := e.Reason == ReasonCertRevoked && s.pool.source.IsRevoked() && s.pool.kubernetes == nil
		// Reconnecting cannot fix a refused identity, so the intercepts fail instead of waiting.
		if e.Reason == ReasonDenied || revoked {
			s.failAll(e)
		}
		// Report a lost server once, and once more if no server is reachable, instead of at every retry.
		switch {
		case conn == nil && !outageReported:
			outageReported = true
			s.emit(Event{Kind: EventReconnecting, Message: e.Message, Hint: e.Hint, Err: e})
		case conn != nil && !lossReported:
			s.emit(Event{Kind: EventReconnecting, Server: conn.Server, Address: conn.Address, Message: e.Message, Err: e})
		}
		lossReported = true
		quorumReported = quorumReported || s.reportLostQuorum(e)
	}
	s.pool.servers.RunStreamNotify(ctx, "session", serve, report)
}

// reportLostQuorum warns if err shows more than an election, and reports whether it did.
func (s *Session) reportLostQuorum(err *errs.Error) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err.Reason != "NO_LEADER" || s.detachedForLocked() < electionGrace {
		return false
	}
	lease := s.pool.servers.AccessLease()
	e := errs.New(err.Code, err.Reason, "the servers have no quorum; if that lasts for %s, this session loses its access", lease).
		WithHint("an operator must bring back a majority of the servers; their `trivet doctor` says how")
	s.emit(Event{Kind: EventWarning, Message: e.Message, Hint: e.Hint, Err: e})
	return true
}

// detachedForLocked returns for how long the session has been without its stream, or 0.
func (s *Session) detachedForLocked() time.Duration {
	if s.detachedAt.IsZero() {
		return 0
	}
	return time.Since(s.detachedAt)
}

func (s *Session) failAll(err error) {
	for _, it := range s.listIntercepts(anyStage) {
		it.fail(err)
	}
}

// attach watches the session on conn, and replaces it if the manager no longer has it.
func (s *Session) attach(ctx context.Context, conn *serverpool.Conn) (watch, error) {
	w, err := s.openWatch(ctx, conn, s.ID(), s.listIntercepts(stage.established))
	if errs.Reason(err) != ReasonSessionNotFound {
		return w, err
	}
	// A restored snapshot can bring back a former session, whose intercepts would
	// conflict with the intercepts of a new session.
	for _, id := range s.previousIDs {
		w, err := s.openWatch(ctx, conn, id, nil)
		switch {
		case err == nil:
			s.renew(id, "resumed a previous session that the manager has restored")
			return w, nil
		case errs.Reason(err) != ReasonSessionNotFound && errs.Code(err) != codes.PermissionDenied:
			return w, err
		}
	}
	id, err := s.open(ctx)
	if err := deferDenial(err); err != nil {
		if errs.Code(err) == codes.PermissionDenied {
			// A user who has lost every grant gets no new session.
			s.failAll(err)
		}
		return w, err
	}
	s.renew(id, "session expired; opened a new session and recreating its intercepts")
	return s.openWatch(ctx, conn, id, nil)
}

func (s *Session) openWatch(ctx context.Context, conn *serverpool.Conn, id string, claimed []*Intercept) (watch, error) {
	stream, err := sessionsvc.NewSessionsClient(conn).WatchSession(ctx)
	if err != nil {
		return watch{}, err
	}
	req := &sessionv1.WatchSessionRequest{SessionId: id, Away: s.away.Load()}
	for _, it := range claimed {
		req.Intercepts = append(req.Intercepts, it.spec.Name)
	}
	_ = stream.Send(req) // Recv reports the cause of a failure
	first, err := stream.Recv()
	return watch{stream, first, claimed}, err
}

// renew switches to another session ID. The intercepts stay behind with the old one.
func (s *Session) renew(id, message string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	others := slices.DeleteFunc(s.previousIDs, func(previous string) bool { return previous == id })
	s.previousIDs = append([]string{s.id}, others[:min(len(others), maxPreviousIDs-1)]...)
	s.id = id
	for _, it := range s.intercepts {
		if it.stage.established() {
			it.info, it.pods = nil, podTracker{}
			it.setStageLocked(stageLost)
		}
	}
	s.emit(Event{Kind: EventRenewed, Message: message})
}

// follow applies the states of w until its stream fails, and returns the cause.
func (s *Session) follow(ctx context.Context, w watch) error {
	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()

	s.applyState(w.first, w.claimed)
	hasPods := slices.ContainsFunc(w.first.GetIntercepts(), func(i *sessionv1.Intercept) bool { return len(i.GetPods()) > 0 })
	if tickets := w.first.GetTickets(); tickets != nil {
		s.carriers.router.update(tickets)
	} else if !hasPods {
		s.carriers.update(nil) // the nodes of an earlier stream are no longer needed
	}
	wg.Go(func() { s.sendRequests(ctx, w.stream) })
	wg.Go(func() {
		for _, it := range s.listIntercepts(func(st stage) bool { return st == stageLost }) {
			it.recreate(ctx)
		}
	})
	for {
		state, err := w.stream.Recv()
		if err != nil {
			s.mu.Lock()
			s.latest = nil // the next stream may have lower revisions
			s.detachedAt = time.Now()
			s.mu.Unlock()
			return err
		}
		// In this order, a deleted intercept does not first appear to have lost its nodes.
		s.applyState(state, nil)
		if tickets := state.GetTickets(); tickets != nil {
			s.carriers.router.update(tickets)
		}
	}
}

// sendRequests sends heartbeats, and tells the manager whether the session can receive traffic.
func (s *Session) sendRequests(ctx context.Context, stream sessionsvc.Sessions_WatchSessionClient) {
	for sleep(ctx, s.opts.HeartbeatInterval, s.awayChanged) {
		if stream.Send(&sessionv1.WatchSessionRequest{Away: s.away.Load()}) != nil {
			return // Recv reports the cause
		}
	}
}

// recreate retries until a lost intercept exists again, fails for good, or ctx is done.
func (it *Intercept) recreate(ctx context.Context) {
	start := time.Now()
	for warned := false; it.currentStage() == stageLost; warned = true {
		err := deferDenial(it.create(ctx, it.s.ID()))
		switch {
		case err == nil, ctx.Err() != nil:
			return
		case errs.Reason(err) == ReasonSessionNotFound:
			return // the stream ends too, and the next one tries again
		case isFinal(err), errs.Code(err) == codes.NotFound && time.Since(start) > recreateGrace:
			it.fail(err)
			return
		case !warned:
			it.emit(Event{Kind: EventWarning, Message: err.Error(), Hint: errs.From(err).Hint, Err: err})
		}
		it.s.opts.Log.Debug("failed to recreate intercept; retrying", "intercept", it.spec.Name, "err", err)
		sleep(ctx, recreateInterval, it.done)
	}
}

// isFinal reports whether another attempt to create an intercept would fail in the same way.
func isFinal(err error) bool {
	return slices.Contains([]string{ReasonConflict, ReasonRefused, ReasonUpstreamAgent}, errs.Reason(err)) ||
		errs.Code(err) == codes.PermissionDenied || errs.Code(err) == codes.InvalidArgument
}

// deferDenial makes a denial by a cluster without policies retryable. For a command that
// had access before, it means that fresh servers are waiting for a restore.
func deferDenial(err error) error {
	if err == nil || errs.From(err).Meta[errs.KeyNoPolicies] == "" {
		return err
	}
	return errs.New(codes.Unavailable, errs.Reason(err), "the cluster has lost its policies; waiting for them").
		WithHint("an operator must restore a snapshot or set the policies again")
}
