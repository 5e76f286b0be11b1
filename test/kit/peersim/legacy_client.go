package peersim

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
)

// LegacyClientConfig configures a [LegacyClient].
type LegacyClientConfig struct {
	Dial Dialer
	Info *manager.ClientInfo
	// Target handles dial requests. It defaults to Echo.
	Target Target
	// Root also simulates the root daemon, which watches cluster info and agent pods.
	Root   bool
	Timing Timing
	Limits Limits
}

// LegacyClient simulates a Telepresence 2.20 client.
type LegacyClient struct {
	baseClient
	cfg LegacyClientConfig

	// cached models the session file in the user's cache. Only the client's main
	// goroutine accesses it.
	cached *manager.SessionInfo
}

// StartLegacyClient starts a client that runs until ctx is done or Close or Kill is
// called.
func StartLegacyClient(ctx context.Context, cfg LegacyClientConfig) *LegacyClient {
	c := &LegacyClient{cfg: cfg, baseClient: baseClient{peer: newPeer(ctx, cfg.Timing.withDefaults(Timing{
		Remain: 5 * time.Second, Retry: 5 * time.Second, Call: 15 * time.Second, Depart: 3 * time.Second, Backoff: 100 * time.Millisecond,
	}), cfg.Limits)}}
	c.start(func() {
		for {
			ended := c.runConn()
			if c.ctx.Err() != nil {
				return
			}
			// Reconnect immediately after a session ends; wait only after a failed
			// attempt.
			if !ended && !c.sleep(c.timing.Retry) {
				return
			}
		}
	})
	return c
}

// runConn connects to the manager and runs one session. It reports whether a
// session was established.
func (c *LegacyClient) runConn() (hadSession bool) {
	conn, release, err := c.cfg.Dial(c.ctx)
	if err != nil {
		c.add(Event{Kind: Failed, Subject: "dial", Err: err})
		return false
	}
	defer release()
	m := managersvc.NewManagerClient(conn)
	s, err := c.connect(m)
	if err != nil {
		if c.ctx.Err() == nil {
			c.add(Event{Kind: Failed, Subject: "connect", Err: err})
		}
		return false
	}
	c.setSession(s, m)
	c.cached = s
	err = c.runSession(s, m)
	c.setSession(nil, nil)
	c.add(Event{Kind: Dropped, Session: s.GetSessionId()})
	c.add(Event{Kind: Ended, Session: s.GetSessionId(), Err: err})
	if c.depart(m, s) {
		c.cached = nil
	}
	return true
}

// connect resumes the cached session if it is valid, and otherwise starts a new
// one.
func (c *LegacyClient) connect(m managersvc.ManagerClient) (*manager.SessionInfo, error) {
	ctx, cancel := context.WithTimeout(c.ctx, c.timing.Call)
	defer cancel()
	return c.openSession(ctx, m, c.cfg.Info, c.cached)
}

// runSession runs the watches and keepalives until Remain returns NotFound or
// Unavailable.
func (c *LegacyClient) runSession(s *manager.SessionInfo, m managersvc.ManagerClient) error {
	ctx, cancel := context.WithCancel(c.ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	c.startWatches(ctx, &wg, s, m)
	for sleep(ctx, c.timing.Remain) {
		rctx, done := context.WithTimeout(ctx, c.timing.Call)
		_, err := m.Remain(rctx, &manager.RemainRequest{Session: s})
		done()
		if ctx.Err() != nil {
			break
		}
		c.add(Event{Kind: Remained, Session: s.GetSessionId(), Err: err})
		switch code(err) {
		case codes.NotFound, codes.Unavailable:
			return err
		}
	}
	return nil
}

// startWatches starts the session's watches.
func (c *LegacyClient) startWatches(ctx context.Context, wg *sync.WaitGroup, s *manager.SessionInfo, m managersvc.ManagerClient) {
	watch := func(rpc string, maxDelay time.Duration, retryable func(error) bool, run func(resetBackoff func()) error) {
		c.startWatch(ctx, wg, s, clientWatch{rpc: fixedRPC(rpc), maxDelay: maxDelay, retryable: retryable, run: run})
	}
	always := func(error) bool { return true }
	ready := false
	watch("WatchIntercepts", shortBackoff, always, func(resetBackoff func()) error {
		stream, err := m.WatchIntercepts(ctx, s)
		err = receive(stream, err, func(snap *manager.InterceptInfoSnapshot) error {
			resetBackoff()
			c.setIntercepts(s, snap.GetIntercepts())
			if !ready {
				ready = true
				c.add(Event{Kind: Ready, Session: s.GetSessionId()})
			}
			return nil
		})
		if ctx.Err() == nil {
			c.setIntercepts(s, nil) // the upstream client treats the end of the stream as an empty list
		}
		return err
	})
	watch("WatchDial", shortBackoff, always, func(resetBackoff func()) error {
		stream, err := m.WatchDial(ctx, s)
		return receive(stream, err, func(req *manager.DialRequest) error {
			resetBackoff()
			c.handleDial(ctx, wg, m, s.GetSessionId(), req, c.cfg.Target)
			return nil
		})
	})
	if !c.cfg.Root {
		return
	}
	watch("WatchAgentPods", longBackoff, func(err error) bool { return code(err) == codes.Unavailable }, func(resetBackoff func()) error {
		stream, err := m.WatchAgentPods(ctx, s)
		return receive(stream, err, func(snap *manager.AgentPodInfoSnapshot) error {
			resetBackoff()
			c.add(Event{Kind: Pods, Session: s.GetSessionId(), Subject: podSummary(snap.GetAgents())})
			return nil
		})
	})
	watch("WatchClusterInfo", longBackoff, func(err error) bool { return code(err) != codes.Canceled }, func(resetBackoff func()) error {
		return c.receiveClusterInfo(ctx, m, s, resetBackoff)
	})
}
