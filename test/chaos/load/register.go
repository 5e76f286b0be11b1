//go:build linux

package load

import (
	"context"
	"fmt"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"trivet/cluster/consensus/engine"
	"trivet/internal/errs"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/chaos/check"
)

// A key is retired at either of these limits, to keep the linearizability search
// short.
const (
	maxOpsPerKey     = 250
	maxUnknownPerKey = 4
)

// One in repeatOneIn acknowledged writes is resent with the same request number.
const repeatOneIn = 16

// A slot is a register shared by several clients. It moves to a new key when the
// current one is retired.
type slot struct {
	number int

	mu            sync.Mutex
	name          string // guarded by mu
	generation    int    // guarded by mu
	used, unknown int    // guarded by mu
	value         string // guarded by mu; latest known value
	rev           uint64 // guarded by mu; revision of value
}

// acquire returns the key for the next operation, with its latest known value and
// revision.
func (s *slot) acquire() (key, value string, rev uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.used >= maxOpsPerKey || s.unknown >= maxUnknownPerKey {
		s.generation++
		s.name, s.used, s.unknown, s.value, s.rev = fmt.Sprintf("register-%d-%d", s.number, s.generation), 0, 0, "", 0
	}
	s.used++
	return s.name, s.value, s.rev
}

// observe updates the slot with the result of an operation.
func (s *slot) observe(o check.Op) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if o.Key != s.name {
		return
	}
	if o.Result == check.Unknown {
		s.unknown++
	}
	if o.Result == check.OK && o.Rev > s.rev {
		s.value, s.rev = o.Value, o.Rev
	}
}

// runRegisters reads and writes keys until ctx is done.
func (w *worker) runRegisters(ctx context.Context) {
	conns := w.conns()
	for w.sleep(ctx, w.load.cfg.ThinkTime) {
		s := w.load.slots[w.rnd.IntN(len(w.load.slots))]
		key, value, rev := s.acquire()
		o := check.Op{Client: w.number, Key: key, Call: w.load.now()}
		switch n := w.rnd.IntN(100); {
		case n < 20:
			o.Kind = check.Put
		case n < 50:
			o.Kind, o.Expect, o.IfRev = check.CAS, value, rev
		case n < 85:
			o.Kind = check.Get
		default:
			o.Kind = check.Stale
		}
		if o.Kind == check.Put || o.Kind == check.CAS {
			w.put(ctx, conns, &o)
		} else if !w.get(ctx, conns, &o) {
			continue
		}
		s.observe(o)
		w.load.record(o)
	}
}

func (w *worker) put(ctx context.Context, conns []*grpc.ClientConn, o *check.Op) {
	o.Value = fmt.Sprintf("%d.%d", w.number, w.writes+1)
	req := &operatorv1.PutConfigRequest{Key: o.Key, Value: []byte(o.Value)}
	if o.Kind == check.CAS {
		req.IfModifyRevision = &o.IfRev
	}
	var resp *operatorv1.PutConfigResponse
	call := func(ctx context.Context, cc *grpc.ClientConn) (err error) {
		resp, err = operatorsvc.NewOperatorClient(cc).PutConfig(ctx, req)
		return err
	}
	// Finish the write even if the load is stopping, so that its outcome is known.
	res := w.write(context.WithoutCancel(ctx), conns, call)
	o.Return, o.Server, o.Tries, o.Result, o.Error = w.load.now(), res.server, res.tries, res.result, errorText(res.err)
	switch {
	case res.result == check.OK:
		o.Error = ""
		o.Rev = resp.GetRevision()
		if w.rnd.IntN(repeatOneIn) == 0 {
			w.repeatWrite(ctx, conns, res.server, o, call, &resp)
		}
	case res.result == check.Unknown:
		o.Return = check.Never
	case res.result == check.Failed && res.tries > 0 && !isTransient(res.err):
		w.load.addUnexpected("%s of %s: %s", o.Kind, o.Key, o.Error)
	}
}

// repeatWrite resends an acknowledged write and records the response.
func (w *worker) repeatWrite(ctx context.Context, conns []*grpc.ClientConn, last int, o *check.Op,
	call rpc, resp **operatorv1.PutConfigResponse,
) {
	res := w.resend(ctx, conns, last, call)
	r := check.Repeat{Key: o.Key, First: o.Rev}
	switch res.result {
	case check.OK:
		r.Second = (*resp).GetRevision()
	case check.Conflict:
		r.Error = errorText(res.err)
	default:
		return // inconclusive
	}
	w.load.mu.Lock()
	defer w.load.mu.Unlock()
	w.load.hist.Repeats = append(w.load.hist.Repeats, r)
	w.load.countLocked("repeat", res.result)
}

// get reads a key. It returns false if no server is connected.
func (w *worker) get(ctx context.Context, conns []*grpc.ClientConn, o *check.Op) bool {
	level := "linearizable"
	if o.Kind == check.Stale {
		level = "stale"
	}
	var resp *operatorv1.GetConfigResponse
	res, ok := w.read(ctx, conns, level, func(ctx context.Context, cc *grpc.ClientConn) (err error) {
		resp, err = operatorsvc.NewOperatorClient(cc).GetConfig(ctx, &operatorv1.GetConfigRequest{Key: o.Key})
		return err
	})
	if !ok {
		return false
	}
	o.Return, o.Server, o.Tries, o.Result = w.load.now(), res.server, 1, res.result
	switch {
	case res.err == nil:
		o.Value, o.Rev, o.State = string(resp.GetValue()), resp.GetModifyRevision(), resp.GetRevision()
	case errs.Code(res.err) == codes.NotFound:
		o.Result = check.OK
	default:
		o.Error = errorText(res.err)
		if !isTransient(res.err) && outcome(res.err) != check.Unknown {
			w.load.addUnexpected("%s of %s: %s", o.Kind, o.Key, o.Error)
		}
	}
	return true
}

// burstTimeout is long because ReadBurst targets paused servers.
const burstTimeout = 10 * time.Second

// ReadBurst sends n concurrent linearizable reads to one server and returns a
// function that waits until they are recorded. If the server is paused, it receives
// them the moment it resumes.
func (l *Load) ReadBurst(ctx context.Context, server, n int) (wait func()) {
	var wg sync.WaitGroup
	cc := l.cfg.Dialer.Operator(server, burstClient)
	for i := range n {
		key, _, _ := l.slots[i%len(l.slots)].acquire()
		o := check.Op{Client: burstClient - i, Server: server, Kind: check.Get, Key: key, Call: l.now(), Tries: 1}
		wg.Go(func() {
			ctx, cancel := context.WithTimeout(ctx, burstTimeout)
			defer cancel()
			ctx = metadata.AppendToOutgoingContext(ctx, engine.MetaConsistency, "linearizable")
			resp, err := operatorsvc.NewOperatorClient(cc).GetConfig(ctx, &operatorv1.GetConfigRequest{Key: o.Key})
			o.Return, o.Result = l.now(), check.OK
			switch {
			case err == nil:
				o.Value, o.Rev, o.State = string(resp.GetValue()), resp.GetModifyRevision(), resp.GetRevision()
			case errs.Code(err) != codes.NotFound:
				o.Result, o.Error = check.Failed, errorText(err)
			}
			l.record(o)
		})
	}
	return wg.Wait
}

// burstClient is the connection number of ReadBurst. Its client numbers count down
// from here.
const burstClient = 100
