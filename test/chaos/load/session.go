//go:build linux

package load

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	"trivet/test/chaos/check"
)

const (
	namespace = "chaos"
	product   = "chaos"
	version   = "v2.20.0"
	// agentTTL is the session TTL of an agent that reports its pod UID.
	agentTTL = 70 * time.Second
	// clientTTL is the session TTL of a client.
	clientTTL = 24 * time.Hour
	// heartbeatInterval is far below agentTTL, but long enough to expose a TTL
	// shortened to a tenth.
	heartbeatInterval = 10 * time.Second
)

// workloadName returns the workload of the nth intercept client.
func workloadName(n int) string { return fmt.Sprintf("app-%d", n) }

// runAgents simulates a series of agents, each in a new pod. Each sends heartbeats
// for a while and then either departs or goes silent.
func (w *worker) runAgents(ctx context.Context) {
	apps := max(1, w.load.cfg.Intercepts)
	for seq := 0; w.sleep(ctx, time.Second); seq++ {
		uid := fmt.Sprintf("pod-%x-%d-%d", w.load.cfg.Seed, w.number, seq)
		app := workloadName((w.number + seq) % apps)
		conns, done, err := w.load.cfg.Dialer.Agent(namespace, app, uid)
		if err != nil {
			w.load.addUnexpected("connect an agent: %v", err)
			return
		}
		w.runAgent(ctx, conns, app, uid)
		done()
	}
}

func (w *worker) runAgent(ctx context.Context, conns []*grpc.ClientConn, app, uid string) {
	info := &manager.AgentInfo{
		Name: app, Namespace: namespace, Kind: "Deployment", PodName: uid, PodUid: uid, Product: product, Version: version,
		Mechanisms: []*manager.AgentInfo_Mechanism{{Name: "tcp", Product: product, Version: version}},
	}
	sess := check.Session{TTL: agentTTL}
	if !w.arrive(ctx, conns, &sess, func(ctx context.Context, c managersvc.ManagerClient) (*manager.SessionInfo, error) {
		return c.ArriveAsAgent(ctx, info)
	}) {
		return
	}
	defer func() { w.load.addSession(sess) }()
	lifetime := time.Duration(15+w.rnd.IntN(45)) * time.Second
	end := time.Now().Add(lifetime)
	for time.Now().Before(end) {
		if !w.sleep(ctx, heartbeatInterval) || !w.remain(ctx, conns, &sess) {
			return
		}
	}
	if w.rnd.IntN(2) == 0 {
		w.depart(ctx, conns, &sess)
	}
}

// arrive opens a session and reports whether that definitely succeeded.
func (w *worker) arrive(ctx context.Context, conns []*grpc.ClientConn, sess *check.Session,
	call func(context.Context, managersvc.ManagerClient) (*manager.SessionInfo, error),
) bool {
	var info *manager.SessionInfo
	start := w.load.now()
	res := w.write(ctx, conns, func(ctx context.Context, cc *grpc.ClientConn) (err error) {
		info, err = call(ctx, managersvc.NewManagerClient(cc))
		return err
	})
	w.load.count("arrive", res.result)
	if res.result != check.OK {
		if res.tries > 0 && res.result == check.Failed && !isTransient(res.err) {
			w.load.addUnexpected("arrive: %s", errorText(res.err))
		}
		return false
	}
	sess.ID = info.GetSessionId()
	sess.Heartbeats = append(sess.Heartbeats, check.Span{Call: start, Return: w.load.now()})
	return true
}

// remain sends a heartbeat. It returns false if the session no longer exists.
func (w *worker) remain(ctx context.Context, conns []*grpc.ClientConn, sess *check.Session) bool {
	start := w.load.now()
	res, ok := w.read(ctx, conns, "default", func(ctx context.Context, cc *grpc.ClientConn) error {
		_, err := managersvc.NewManagerClient(cc).Remain(ctx, &manager.RemainRequest{Session: &manager.SessionInfo{SessionId: sess.ID}})
		return err
	})
	if !ok {
		return true
	}
	w.load.count("remain", res.result)
	switch {
	case res.err == nil:
		sess.Heartbeats = append(sess.Heartbeats, check.Span{Call: start, Return: w.load.now()})
	case errs.Code(res.err) == codes.NotFound:
		sess.Gone = append(sess.Gone, w.load.now())
		return false
	case errs.Code(res.err) == codes.Aborted || isTransient(res.err) || outcome(res.err) == check.Unknown:
	default:
		w.load.addUnexpected("remain: %s", errorText(res.err))
	}
	return true
}

func (w *worker) depart(ctx context.Context, conns []*grpc.ClientConn, sess *check.Session) {
	sess.DepartCall = w.load.now()
	res := w.write(context.WithoutCancel(ctx), conns, func(ctx context.Context, cc *grpc.ClientConn) error {
		_, err := managersvc.NewManagerClient(cc).Depart(ctx, &manager.SessionInfo{SessionId: sess.ID})
		return err
	})
	w.load.count("depart", res.result)
	if res.result != check.OK {
		return
	}
	sess.Departed = w.load.now()
	if w.sleep(ctx, 2*check.MaxDepartLag) {
		w.remain(ctx, conns, sess) // must be rejected by now
	}
}
