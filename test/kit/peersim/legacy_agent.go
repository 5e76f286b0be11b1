package peersim

import (
	"context"
	"errors"
	"io"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/emptypb"

	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
)

// LegacyAgentConfig configures a [LegacyAgent].
type LegacyAgentConfig struct {
	Dial Dialer
	// Info is sent on arrival. With a pod UID, the agent behaves like Telepresence
	// 2.22: it exits after the codes Aborted and AlreadyExists.
	Info *manager.AgentInfo
	// Containers names the pod's containers. If it is empty, any name matches.
	Containers []string
	// Environment and MountPoint are included in every approval.
	Environment map[string]string
	MountPoint  string
	// Resolve answers DNS queries. If it is nil, responses are empty.
	Resolve func(*manager.DNSRequest) *manager.DNSResponse
	// Target handles outbound dial requests. It defaults to Echo.
	Target Target
	Timing Timing
	Limits Limits
}

// LegacyAgent simulates a Telepresence 2.20 or 2.22 agent.
type LegacyAgent struct {
	*peer
	cfg LegacyAgentConfig

	mu      sync.Mutex
	session *manager.SessionInfo     // guarded by mu; nil while disconnected
	manager managersvc.ManagerClient // guarded by mu
	served  []*manager.InterceptInfo // guarded by mu
}

// StartLegacyAgent starts an agent that runs until ctx is done or Close or Kill is
// called.
func StartLegacyAgent(ctx context.Context, cfg LegacyAgentConfig) *LegacyAgent {
	a := &LegacyAgent{cfg: cfg, peer: newPeer(ctx, cfg.Timing.withDefaults(Timing{
		Remain: 5 * time.Second, Retry: 5 * time.Second, Depart: time.Second,
	}), cfg.Limits)}
	a.start(a.run)
	return a
}

func (a *LegacyAgent) run() {
	tick := time.NewTicker(a.timing.Retry)
	defer tick.Stop()
	for {
		if c := code(a.runConn()); a.cfg.Info.GetPodUid() != "" && (c == codes.Aborted || c == codes.AlreadyExists) {
			return
		}
		select {
		case <-tick.C: // discard a tick that fired during the session
		default:
		}
		select {
		case <-tick.C:
		case <-a.ctx.Done():
			return
		}
	}
}

// runConn connects to the manager and runs one session.
func (a *LegacyAgent) runConn() error {
	conn, release, err := a.cfg.Dial(a.ctx)
	if err != nil {
		a.add(Event{Kind: Failed, Subject: "dial", Err: err})
		return err
	}
	defer release()
	m := managersvc.NewManagerClient(conn)
	if err := checkVersion(a.ctx, m); err != nil {
		a.add(Event{Kind: Failed, Subject: "Version", Err: err})
		return err
	}
	s, err := m.ArriveAsAgent(a.ctx, a.cfg.Info)
	if err != nil {
		a.add(Event{Kind: Failed, Subject: "ArriveAsAgent", Err: err})
		return err
	}
	a.add(Event{Kind: Arrived, Session: s.GetSessionId()})
	a.setSession(s, m)
	err = a.runSession(s, m)
	a.setSession(nil, nil)
	a.add(Event{Kind: Dropped, Session: s.GetSessionId()})
	if a.ctx.Err() != nil {
		err = nil
	}
	a.add(Event{Kind: Ended, Session: s.GetSessionId(), Err: err})
	a.depart(m, s)
	return err
}

func (a *LegacyAgent) setSession(s *manager.SessionInfo, m managersvc.ManagerClient) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.session, a.manager, a.served = s, m, nil
}

// runSession runs the watches and keepalives until one of them fails.
func (a *LegacyAgent) runSession(s *manager.SessionInfo, m managersvc.ManagerClient) error {
	ctx, cancel := context.WithCancelCause(a.ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel(nil)
	// A stream that ends cleanly is not reopened, but the session continues.
	watch := func(rpc string, run func() error) {
		wg.Go(func() {
			err := run()
			if ctx.Err() != nil {
				return
			}
			a.add(Event{Kind: Broken, Session: s.GetSessionId(), Subject: rpc, Err: err})
			if err == nil {
				a.add(Event{Kind: WatchStopped, Session: s.GetSessionId(), Subject: rpc})
				return
			}
			cancel(err)
		})
	}
	watch("WatchLookupDNS", func() error { return a.serveDNS(ctx, s, m) })
	watch("WatchDial", func() error {
		stream, err := m.WatchDial(ctx, s)
		return receive(stream, err, func(req *manager.DialRequest) error {
			a.handleDial(ctx, &wg, m, s.GetSessionId(), req, a.cfg.Target)
			return nil
		})
	})
	watch("WatchLogLevel", func() error {
		stream, err := m.WatchLogLevel(ctx, new(emptypb.Empty))
		return receive(stream, err, func(req *manager.LogLevelRequest) error {
			a.add(Event{Kind: Level, Session: s.GetSessionId(), Subject: req.GetLogLevel()})
			return nil
		})
	})
	watch("WatchIntercepts", func() error {
		if err := a.watchIntercepts(ctx, s, m); err != nil {
			return err
		}
		return io.EOF // even a clean end of this stream ends the session
	})
	for sleep(ctx, a.timing.Remain) {
		_, err := m.Remain(ctx, &manager.RemainRequest{Session: s})
		if ctx.Err() != nil {
			break
		}
		a.add(Event{Kind: Remained, Session: s.GetSessionId(), Err: err})
		if err != nil {
			cancel(err)
		}
	}
	return context.Cause(ctx)
}

func (a *LegacyAgent) serveDNS(ctx context.Context, s *manager.SessionInfo, m managersvc.ManagerClient) error {
	stream, err := m.WatchLookupDNS(ctx, s)
	return receive(stream, err, func(req *manager.DNSRequest) error {
		answer := &manager.DNSAgentResponse{Session: s, Request: req}
		if a.cfg.Resolve != nil {
			answer.Response = a.cfg.Resolve(req)
		}
		// The upstream agent only logs this error.
		_, err := m.AgentLookupDNSResponse(ctx, answer)
		a.add(Event{Kind: Resolved, Session: s.GetSessionId(), Subject: req.GetName(), Err: err})
		return nil
	})
}

func (a *LegacyAgent) watchIntercepts(ctx context.Context, s *manager.SessionInfo, m managersvc.ManagerClient) error {
	r := newReviewer(a.cfg.Containers)
	ready := false
	stream, err := m.WatchIntercepts(ctx, s)
	return receive(stream, err, func(snap *manager.InterceptInfoSnapshot) error {
		reviews := r.handle(snap.GetIntercepts())
		a.mu.Lock()
		a.served = r.served(snap.GetIntercepts())
		a.mu.Unlock()
		a.add(Event{Kind: Snapshot, Session: s.GetSessionId(), Subject: summary(snap.GetIntercepts())})
		if !ready {
			ready = true
			a.add(Event{Kind: Ready, Session: s.GetSessionId()})
		}
		return sendReviews(ctx, a.peer, m, s, reviews, func(v *manager.ReviewInterceptRequest) {
			v.PodIp, v.MountPoint, v.Environment = a.cfg.Info.GetPodIp(), a.cfg.MountPoint, a.cfg.Environment
		})
	})
}

func newReviewer(containers []string) *reviewer {
	r := &reviewer{containers: make(map[string]bool, len(containers))}
	for _, c := range containers {
		r.containers[c] = true
	}
	return r
}

// sendReviews sends reviews, ignoring intercepts that no longer exist.
func sendReviews(ctx context.Context, p *peer, m managersvc.ManagerClient, s *manager.SessionInfo,
	reviews []*manager.ReviewInterceptRequest, fill func(*manager.ReviewInterceptRequest),
) error {
	for _, v := range reviews {
		v.Session = s
		if v.GetDisposition() == manager.InterceptDispositionType_ACTIVE {
			fill(v)
		}
		_, err := m.ReviewIntercept(ctx, v)
		if ctx.Err() != nil {
			return ctx.Err()
		}
		p.add(Event{Kind: Reviewed, Session: s.GetSessionId(), Subject: v.GetId(), Err: err})
		if err != nil && code(err) != codes.NotFound {
			return err
		}
	}
	return nil
}

// summary formats intercepts as "id=STATE id=STATE".
func summary(list []*manager.InterceptInfo) string {
	out := make([]string, len(list))
	for i, v := range list {
		out[i] = v.GetId() + "=" + v.GetDisposition().String()
	}
	slices.Sort(out)
	return strings.Join(out, " ")
}

// Session returns the current session, or nil if there is none.
func (a *LegacyAgent) Session() *manager.SessionInfo {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.session
}

// Serves returns the intercepts that the agent serves.
func (a *LegacyAgent) Serves() []*manager.InterceptInfo {
	a.mu.Lock()
	defer a.mu.Unlock()
	return slices.Clone(a.served)
}

// ErrNotServed is returned for an intercept that the agent does not serve. An upstream
// agent would pass the connection to the application.
var ErrNotServed = errors.New("intercept not served by this agent")

// OpenInbound opens a tunnel for an inbound connection to an intercepted port. The
// caller may send data before DialOK or DialReject arrives.
func (a *LegacyAgent) OpenInbound(ctx context.Context, intercept string, from Conn) (*Tunnel, error) {
	a.mu.Lock()
	s, m := a.session, a.manager
	var spec *manager.InterceptSpec
	var client string
	for _, i := range a.served {
		if i.GetId() == intercept {
			spec, client = i.GetSpec(), i.GetClientSession().GetSessionId()
		}
	}
	a.mu.Unlock()
	if s == nil || spec == nil {
		return nil, ErrNotServed
	}
	return OpenTunnel(ctx, m, Info{
		Latency: time.Duration(spec.GetRoundtripLatency()), DialTimeout: time.Duration(spec.GetDialTimeout()),
		ConnID: from.ID(), Session: s.GetSessionId(),
	}, client)
}

// Report sends the byte counts of a finished connection, with the upstream agent's
// one-second timeout.
func (a *LegacyAgent) Report(client string, in, out uint64) error {
	a.mu.Lock()
	m := a.manager
	a.mu.Unlock()
	if m == nil {
		return ErrNotServed
	}
	ctx, cancel := context.WithTimeout(a.ctx, time.Second)
	defer cancel()
	_, err := m.ReportMetrics(ctx, &manager.TunnelMetrics{ClientSessionId: client, IngressBytes: in, EgressBytes: out})
	return err
}

// sortedValues returns the values of m in key order.
func sortedValues[V any](m map[string]V) []V {
	out := make([]V, 0, len(m))
	for _, k := range slices.Sorted(maps.Keys(m)) {
		out = append(out, m[k])
	}
	return out
}
