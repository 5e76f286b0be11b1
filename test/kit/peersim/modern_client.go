package peersim

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
)

// ModernClientConfig configures a [ModernClient].
type ModernClientConfig struct {
	Dial Dialer
	Info *manager.ClientInfo
	// Active returns the last activity time to report in keepalives. It defaults to
	// time.Now.
	Active func() time.Time
	// Root also simulates the root daemon, which watches cluster info and agent pods.
	Root bool
	// Agents, if set, returns a Dialer for the agent of an intercepted pod. It
	// requires Root. Target, which defaults to Echo, handles the agents' dial
	// requests.
	Agents func(address string) Dialer
	Target Target
	Timing Timing
	Limits Limits
}

// ModernClient simulates a Telepresence 2.28 to 2.30 client. It receives dial
// requests directly from agents instead of through the manager.
type ModernClient struct {
	baseClient
	cfg ModernClientConfig
}

// StartModernClient starts a client that runs until ctx is done or Close or Kill is
// called.
func StartModernClient(ctx context.Context, cfg ModernClientConfig) *ModernClient {
	c := &ModernClient{cfg: cfg, baseClient: baseClient{peer: newPeer(ctx, cfg.Timing.withDefaults(Timing{
		Remain: 5 * time.Second, Retry: 5 * time.Second, Call: 15 * time.Second, Depart: 3 * time.Second, Backoff: 100 * time.Millisecond,
	}), cfg.Limits)}}
	c.start(c.run)
	return c
}

func (c *ModernClient) run() {
	var s *manager.SessionInfo
	for {
		next := c.runConn(s)
		if c.ctx.Err() != nil {
			return
		}
		if s = next; s == nil && !c.sleep(c.timing.Retry) {
			return
		}
	}
}

// runConn runs one manager connection. It returns the session to resume on the
// next, or nil to start a new session.
func (c *ModernClient) runConn(old *manager.SessionInfo) *manager.SessionInfo {
	conn, release, err := c.cfg.Dial(c.ctx)
	if err != nil {
		c.add(Event{Kind: Failed, Subject: "dial", Err: err})
		c.sleep(c.timing.Retry)
		return old
	}
	defer release()
	m := managersvc.NewManagerClient(conn)
	s, err := c.connect(m, old)
	if err != nil {
		if c.ctx.Err() == nil {
			c.add(Event{Kind: Failed, Subject: "connect", Err: err})
		}
		if old != nil && code(err) != codes.NotFound {
			c.sleep(c.timing.Retry)
			return old
		}
		c.setSession(nil, nil)
		return nil
	}
	err = c.runSession(s, m)
	if c.ctx.Err() != nil {
		c.setSession(nil, nil)
		c.add(Event{Kind: Ended, Session: s.GetSessionId()})
		c.depart(m, s)
		return nil
	}
	c.add(Event{Kind: Broken, Session: s.GetSessionId(), Subject: "Remain", Err: err})
	return s
}

// connect resumes session s, or starts a new session if s is nil.
func (c *ModernClient) connect(m managersvc.ManagerClient, s *manager.SessionInfo) (*manager.SessionInfo, error) {
	ctx, cancel := context.WithTimeout(c.ctx, c.timing.Call)
	defer cancel()
	if s != nil {
		_, err := m.ReconnectClient(ctx, &manager.ReconnectClientRequest{Session: s, Client: c.cfg.Info, Intercepts: c.Intercepts()})
		c.add(Event{Kind: Reconnected, Session: s.GetSessionId(), Err: err})
		if err != nil {
			return nil, err
		}
		c.mu.Lock()
		c.manager = m
		c.mu.Unlock()
		return s, nil
	}
	if err := checkVersion(ctx, m); err != nil {
		return nil, err
	}
	s, err := m.ArriveAsClient(ctx, c.cfg.Info)
	if err != nil {
		return nil, err
	}
	c.add(Event{Kind: Arrived, Session: s.GetSessionId()})
	c.setSession(s, m)
	return s, c.fetchConfig(ctx, m, s)
}

// runSession runs the watches and keepalives until a keepalive fails.
func (c *ModernClient) runSession(s *manager.SessionInfo, m managersvc.ManagerClient) error {
	ctx, cancel := context.WithCancel(c.ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	c.startWatches(ctx, &wg, s, m)
	for sleep(ctx, c.timing.Remain) {
		active := time.Now()
		if c.cfg.Active != nil {
			active = c.cfg.Active()
		}
		rctx, done := context.WithTimeout(ctx, c.timing.Call)
		_, err := m.Remain(rctx, &manager.RemainRequest{Session: s, LastActivity: timestamppb.New(active)})
		done()
		if ctx.Err() != nil {
			break
		}
		c.add(Event{Kind: Remained, Session: s.GetSessionId(), Err: err})
		if err != nil {
			return err
		}
	}
	return nil
}

// startWatches starts the session's watches, which reopen with backoff.
func (c *ModernClient) startWatches(ctx context.Context, wg *sync.WaitGroup, s *manager.SessionInfo, m managersvc.ManagerClient) {
	retryable := func(err error) bool { return code(err) != codes.Unimplemented }
	watch := func(rpc func() string, run func(resetBackoff func()) error) {
		c.startWatch(ctx, wg, s, clientWatch{rpc: rpc, maxDelay: longBackoff, retryable: retryable, run: run})
	}
	conns := &agentConns{ctx: ctx, wg: wg, client: &c.baseClient, session: s, target: c.cfg.Target}
	if c.cfg.Agents != nil {
		conns.dial = func(pod *manager.AgentPodInfo) Dialer { return c.cfg.Agents(agentAddress(pod)) }
	}
	c.conns.Store(conns)
	intercepts := &interceptWatch{session: s, manager: m}
	ready := false
	watch(intercepts.rpc, func(resetBackoff func()) error {
		return intercepts.run(ctx, func(list []*manager.InterceptInfo) error {
			resetBackoff()
			c.setIntercepts(s, list)
			if !ready {
				ready = true
				c.add(Event{Kind: Ready, Session: s.GetSessionId()})
			}
			return nil
		})
	})
	if !c.cfg.Root {
		return
	}
	pods := &podWatch{session: s, manager: m, namespaces: []string{c.cfg.Info.GetNamespace()}}
	watch(pods.rpc, func(resetBackoff func()) error {
		return pods.run(ctx, func(known map[string]*manager.AgentPodInfo) error {
			resetBackoff()
			conns.reconcile(sortedValues(known))
			c.add(Event{Kind: Pods, Session: s.GetSessionId(), Subject: podSummary(sortedValues(known))})
			return nil
		})
	})
	watch(fixedRPC("WatchClusterInfo"), func(resetBackoff func()) error { return c.receiveClusterInfo(ctx, m, s, resetBackoff) })
}

// podSummary returns the sorted pod names, with "*" after intercepted pods.
func podSummary(pods []*manager.AgentPodInfo) string {
	out := make([]string, len(pods))
	for i, p := range pods {
		out[i] = p.GetPodName()
		if p.GetIntercepted() {
			out[i] += "*"
		}
	}
	slices.Sort(out)
	return strings.Join(out, " ")
}

// podWatch watches agent pods with the most recent RPC that the manager implements.
type podWatch struct {
	session    *manager.SessionInfo
	manager    managersvc.ManagerClient
	namespaces []string
	// variant is 0 for multi-namespace deltas, 1 for deltas and 2 for snapshots.
	variant int
}

func (w *podWatch) rpc() string {
	return [...]string{"WatchAgentPodsInNamespacesDelta", "WatchAgentPodsDelta", "WatchAgentPods"}[w.variant]
}

// run calls handle with a new map of all pods after every update, until the stream
// ends.
func (w *podWatch) run(ctx context.Context, handle func(map[string]*manager.AgentPodInfo) error) error {
	known := make(map[string]*manager.AgentPodInfo)
	change := func(d *manager.AgentPodInfoDelta) error {
		next := make(map[string]*manager.AgentPodInfo, len(known)+len(d.GetUpserts()))
		for id, p := range known {
			next[id] = p
		}
		for id, p := range d.GetUpserts() {
			next[id] = p
		}
		for _, id := range d.GetRemovals() {
			delete(next, id)
		}
		known = next
		return handle(next)
	}
	for ; w.variant < 2; w.variant++ {
		var err error
		if w.variant == 0 {
			req := &manager.AgentsRequest{Session: w.session, Namespaces: w.namespaces}
			stream, serr := w.manager.WatchAgentPodsInNamespacesDelta(ctx, req)
			err = receive(stream, serr, change)
		} else {
			stream, serr := w.manager.WatchAgentPodsDelta(ctx, w.session)
			err = receive(stream, serr, change)
		}
		if code(err) != codes.Unimplemented {
			return err
		}
	}
	stream, err := w.manager.WatchAgentPods(ctx, w.session)
	return receive(stream, err, func(snap *manager.AgentPodInfoSnapshot) error {
		all := make(map[string]*manager.AgentPodInfo, len(snap.GetAgents()))
		for i, p := range snap.GetAgents() {
			all[fmt.Sprintf("%06d", i)] = p // a snapshot has no ids
		}
		return handle(all)
	})
}

// Intercept creates an intercept and waits until it is ACTIVE. Like the upstream client, it restores
// the session and tries again only if the text of a NotFound starts with "Client session ".
func (c *ModernClient) Intercept(ctx context.Context, spec *manager.InterceptSpec) (*manager.InterceptInfo, error) {
	info, err := c.baseClient.Intercept(ctx, spec)
	if st := status.Convert(err); st.Code() != codes.NotFound || !strings.HasPrefix(st.Message(), "Client session ") {
		return info, err
	}
	m, s, err := c.Manager()
	if err != nil {
		return nil, err
	}
	req := &manager.ReconnectClientRequest{Session: s, Client: c.cfg.Info, Intercepts: c.Intercepts()}
	if _, err := m.ReconnectClient(ctx, req); err != nil {
		return nil, err
	}
	return c.baseClient.Intercept(ctx, spec)
}
