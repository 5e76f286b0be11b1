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

// InterceptPrefix precedes the ID in the key of a register that models an
// intercept. The register's value is the intercept's name, or empty if it does not
// exist.
const InterceptPrefix = "intercept/"

// runIntercepts repeatedly opens a session, cycles intercepts on the worker's
// workload, and departs.
func (w *worker) runIntercepts(ctx context.Context) {
	conns := w.conns()
	app := workloadName(w.number % w.load.cfg.Intercepts)
	for seq := 0; w.sleep(ctx, time.Second); seq++ {
		sess := check.Session{TTL: clientTTL}
		name := fmt.Sprintf("%s-%d", w.name, seq)
		if !w.arrive(ctx, conns, &sess, func(ctx context.Context, c managersvc.ManagerClient) (*manager.SessionInfo, error) {
			return c.ArriveAsClient(ctx, &manager.ClientInfo{Name: name, InstallId: name, Product: product, Version: version})
		}) {
			continue
		}
		open := true
		for n := 0; open && n < 10; n++ {
			open = w.cycleIntercept(ctx, conns, &sess, name, app, fmt.Sprintf("i%d-%d-%d", w.number, seq, n))
		}
		w.depart(ctx, conns, &sess)
		w.load.addSession(sess)
	}
}

// cycleIntercept creates, reads and removes one intercept. It reports whether the
// session should continue.
func (w *worker) cycleIntercept(ctx context.Context, conns []*grpc.ClientConn, sess *check.Session, client, app, name string) bool {
	key := InterceptPrefix + sess.ID + ":" + name
	session := &manager.SessionInfo{SessionId: sess.ID}
	req := &manager.CreateInterceptRequest{Session: session, InterceptSpec: &manager.InterceptSpec{
		Name: name, Client: client, Agent: app, Namespace: namespace, Mechanism: "tcp", TargetHost: "127.0.0.1", TargetPort: 8080,
		ContainerPort: 8080, Protocol: "TCP",
	}}
	created := w.writeIntercept(ctx, conns, key, name, "create", func(ctx context.Context, cc *grpc.ClientConn) error {
		_, err := managersvc.NewManagerClient(cc).CreateIntercept(ctx, req)
		return err
	})
	if created == check.Failed {
		// The workload has no agent at the moment, or an earlier intercept conflicts.
		return w.sleep(ctx, 500*time.Millisecond) && w.remain(ctx, conns, sess)
	}
	reads := 1 + w.rnd.IntN(5)
	for range reads {
		if !w.sleep(ctx, 100*time.Millisecond) {
			break
		}
		w.readIntercept(ctx, conns, key, session, name)
	}
	alive := w.remain(ctx, conns, sess)
	w.writeIntercept(context.WithoutCancel(ctx), conns, key, "", "remove", func(ctx context.Context, cc *grpc.ClientConn) error {
		_, err := managersvc.NewManagerClient(cc).RemoveIntercept(ctx, &manager.RemoveInterceptRequest2{Session: session, Name: name})
		return err
	})
	w.readIntercept(ctx, conns, key, session, name)
	return alive && ctx.Err() == nil
}

// writeIntercept creates or removes an intercept and records the operation.
func (w *worker) writeIntercept(ctx context.Context, conns []*grpc.ClientConn, key, value, kind string, call rpc) check.Outcome {
	o := check.Op{Client: w.number, Kind: check.Put, Key: key, Value: value, Call: w.load.now()}
	res := w.write(ctx, conns, call)
	w.load.count(kind, res.result)
	o.Return, o.Server, o.Tries, o.Result = w.load.now(), res.server, res.tries, res.result
	if res.result == check.Unknown {
		o.Return = check.Never
	}
	switch code := errs.Code(res.err); {
	case res.result != check.Failed || res.tries == 0 || isTransient(res.err):
	case code != codes.NotFound && code != codes.FailedPrecondition:
		w.load.addUnexpected("%s: %s", kind, errorText(res.err))
	}
	w.recordUncounted(o)
	return res.result
}

// readIntercept reads an intercept and records the operation.
func (w *worker) readIntercept(ctx context.Context, conns []*grpc.ClientConn, key string, session *manager.SessionInfo, name string) {
	o := check.Op{Client: w.number, Kind: check.Get, Key: key, Call: w.load.now()}
	res, ok := w.read(ctx, conns, "linearizable", func(ctx context.Context, cc *grpc.ClientConn) error {
		_, err := managersvc.NewManagerClient(cc).GetIntercept(ctx, &manager.GetInterceptRequest{Session: session, Name: name})
		return err
	})
	if !ok {
		return
	}
	o.Return, o.Server, o.Result = w.load.now(), res.server, res.result
	switch {
	case res.err == nil:
		o.Value = name
	case errs.Reason(res.err) == "INTERCEPT_NOT_FOUND":
		o.Result = check.OK
	case !isTransient(res.err) && outcome(res.err) != check.Unknown:
		w.load.addUnexpected("get intercept: %s", errorText(res.err))
	}
	w.load.count("get-intercept", o.Result)
	w.recordUncounted(o)
}

// recordUncounted records an operation that the caller has already counted.
func (w *worker) recordUncounted(o check.Op) {
	w.load.mu.Lock()
	defer w.load.mu.Unlock()
	w.load.hist.Ops = append(w.load.hist.Ops, o)
}
