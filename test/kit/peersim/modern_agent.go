package peersim

import (
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
)

// ModernAgentConfig configures a [ModernAgent].
type ModernAgentConfig struct {
	Dial Dialer
	// Info is sent on arrival. Modern agents include the pod UID and per-container
	// environments.
	Info   *manager.AgentInfo
	Timing Timing
	Limits Limits
}

// ModernAgent simulates a Telepresence 2.28 to 2.30 agent. Such agents carry
// traffic over streams that clients open directly to them, which are not simulated.
type ModernAgent struct {
	*peer
	cfg ModernAgentConfig

	mu      sync.Mutex
	session *manager.SessionInfo     // guarded by mu
	served  []*manager.InterceptInfo // guarded by mu
}

// StartModernAgent starts an agent that runs until ctx is done or Close or Kill is
// called.
func StartModernAgent(ctx context.Context, cfg ModernAgentConfig) *ModernAgent {
	a := &ModernAgent{cfg: cfg, peer: newPeer(ctx, cfg.Timing.withDefaults(Timing{
		Remain: 60 * time.Second, Retry: 5 * time.Second, Depart: time.Second,
	}), cfg.Limits)}
	a.start(a.run)
	return a
}

func (a *ModernAgent) run() {
	conn, release, err := a.cfg.Dial(a.ctx)
	if err != nil {
		a.add(Event{Kind: Failed, Subject: "dial", Err: err})
		return
	}
	defer release()
	m := managersvc.NewManagerClient(conn)
	s := a.arrive(m)
	if s == nil {
		return
	}
	a.mu.Lock()
	a.session = s
	a.mu.Unlock()
	var wg sync.WaitGroup
	wg.Go(func() { a.watch(m, s) })
	for a.sleep(a.timing.Remain) {
		// The upstream agent ignores keepalive errors.
		_, err := m.Remain(a.ctx, &manager.RemainRequest{Session: s})
		if a.ctx.Err() == nil {
			a.add(Event{Kind: Remained, Session: s.GetSessionId(), Err: err})
		}
	}
	wg.Wait()
	a.add(Event{Kind: Ended, Session: s.GetSessionId()})
	a.depart(m, s)
}

// arrive retries until it has a session. It returns nil if the agent is stopped.
func (a *ModernAgent) arrive(m managersvc.ManagerClient) *manager.SessionInfo {
	for {
		err := checkVersion(a.ctx, m)
		if err == nil {
			var s *manager.SessionInfo
			if s, err = m.ArriveAsAgent(a.ctx, a.cfg.Info); err == nil {
				a.add(Event{Kind: Arrived, Session: s.GetSessionId()})
				return s
			}
		}
		if a.ctx.Err() != nil {
			return nil
		}
		a.add(Event{Kind: Failed, Subject: "ArriveAsAgent", Err: err})
		if !a.sleep(a.timing.Retry) {
			return nil
		}
	}
}

// watch watches and reviews intercepts. It calls ReconnectAgent before reopening a
// broken stream.
func (a *ModernAgent) watch(m managersvc.ManagerClient, s *manager.SessionInfo) {
	w := &interceptWatch{session: s, manager: m}
	r := newReviewer(nil)
	ready := false
	for {
		err := w.run(a.ctx, func(list []*manager.InterceptInfo) error {
			reviews := r.handle(list)
			a.mu.Lock()
			a.served = r.served(list)
			a.mu.Unlock()
			a.add(Event{Kind: Snapshot, Session: s.GetSessionId(), Subject: summary(list)})
			if !ready {
				ready = true
				a.add(Event{Kind: Ready, Session: s.GetSessionId()})
			}
			return sendReviews(a.ctx, a.peer, m, s, reviews, func(v *manager.ReviewInterceptRequest) { v.PodIp = a.cfg.Info.GetPodIp() })
		})
		if a.ctx.Err() != nil {
			return
		}
		a.add(Event{Kind: Broken, Session: s.GetSessionId(), Subject: w.rpc(), Err: err})
		if !a.reconnect(m, s) {
			return
		}
	}
}

// reconnect calls ReconnectAgent until it succeeds. It returns false if the agent stops first.
func (a *ModernAgent) reconnect(m managersvc.ManagerClient, s *manager.SessionInfo) bool {
	for a.sleep(a.timing.Retry) {
		_, err := m.ReconnectAgent(a.ctx, &manager.ReconnectAgentRequest{Session: s, Agent: a.cfg.Info})
		if a.ctx.Err() != nil {
			return false
		}
		a.add(Event{Kind: Reconnected, Session: s.GetSessionId(), Err: err})
		if err == nil {
			return true
		}
	}
	return false
}

// Session returns the agent's session, or nil before it has arrived.
func (a *ModernAgent) Session() *manager.SessionInfo {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.session
}

// Serves returns the intercepts that the agent serves. It keeps serving them while
// its watch is broken.
func (a *ModernAgent) Serves() []*manager.InterceptInfo {
	a.mu.Lock()
	defer a.mu.Unlock()
	return slices.Clone(a.served)
}

// interceptWatch watches intercept deltas, falling back to snapshots if deltas are
// unimplemented.
type interceptWatch struct {
	session   *manager.SessionInfo
	manager   managersvc.ManagerClient
	snapshots bool
}

func (w *interceptWatch) rpc() string {
	if w.snapshots {
		return "WatchIntercepts"
	}
	return "WatchInterceptsDelta"
}

// run calls handle with the full list after every update, until the stream ends.
func (w *interceptWatch) run(ctx context.Context, handle func([]*manager.InterceptInfo) error) error {
	if !w.snapshots {
		known := make(map[string]*manager.InterceptInfo)
		stream, err := w.manager.WatchInterceptsDelta(ctx, w.session)
		err = receive(stream, err, func(d *manager.InterceptInfoDelta) error {
			for id, i := range d.GetUpserts() {
				known[id] = i
			}
			for _, id := range d.GetRemovals() {
				delete(known, id)
			}
			return handle(sortedValues(known))
		})
		if code(err) != codes.Unimplemented {
			return err
		}
		w.snapshots = true
	}
	stream, err := w.manager.WatchIntercepts(ctx, w.session)
	return receive(stream, err, func(snap *manager.InterceptInfoSnapshot) error { return handle(snap.GetIntercepts()) })
}
