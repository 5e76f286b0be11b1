//go:build linux

package deploy

import (
	"cmp"
	"context"
	"errors"
	"io"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/internal/errs"
	"trivet/internal/stringsx"
	"trivet/node/control"
	modulev1 "trivet/proto/trivet/module/v1"
	nodev1 "trivet/proto/trivet/node/v1"
)

const (
	// maxProblem limits the error text in a report, in bytes.
	maxProblem = 4 << 10
	// maxBacklog limits a stream's unsent reports. Exceeding it closes the stream, and the
	// agent reports every module's state on the next one.
	maxBacklog = 1024
)

var (
	errBacklog    = errs.Errorf(codes.Unavailable, "the server has left more than %d module reports unread", maxBacklog)
	errStaleState = errs.Errorf(codes.Unavailable, "the server's desired state of the modules is older than the node's")
)

// Stream is the client side of a SyncModules stream.
type Stream interface {
	Send(*nodev1.ModuleReport) error
	Recv() (*nodev1.DesiredModules, error)
}

// Serve opens a stream to the manager and applies its desired states until the stream
// fails or ctx is done. It always returns a non-nil error. The stream must end when
// the context passed to open is canceled. Calls must not overlap.
func (a *Agent) Serve(ctx context.Context, open func(context.Context) (Stream, error)) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	stream, err := open(ctx)
	if err != nil {
		return err
	}
	out := &outbox{reports: make(chan *nodev1.ModuleReport, maxBacklog), abort: cancel}
	out.send(&nodev1.ModuleReport{Report: &nodev1.ModuleReport_Hello{Hello: &nodev1.ModulesHello{Highest: a.fence, KnowsScopes: true}}})
	wg.Go(func() { out.sendLoop(ctx, stream) })
	var previous *nodev1.DesiredModules
	for {
		desired, err := stream.Recv()
		if err := cmp.Or(context.Cause(ctx), err); err != nil {
			return err
		}
		if control.CompareFences(desired.GetFence(), a.fence) < 0 {
			return errStaleState
		}
		a.apply(out, previous, desired)
		a.fence, previous = desired.GetFence(), desired
	}
}

// apply acts on the differences between two states of a stream. previous is nil for the first one.
func (a *Agent) apply(out *outbox, previous, desired *nodev1.DesiredModules) {
	if a.cfg.OnDesiredState != nil {
		a.cfg.OnDesiredState(desired)
	}
	wanted := make(map[string]bool) // by request ID
	for name, m := range desired.GetModules() {
		old := previous.GetModules()[name]
		wanted[name] = m.GetAssigned()
		assignment := m.GetAssignment()
		reassigned := assignment != nil && !proto.Equal(assignment, old.GetAssignment())
		if reassigned {
			a.dispatch(&request{
				out: out, id: name, digest: assignment.GetDigest(), scope: assignment.GetScope(), generation: assignment.GetGeneration(),
			})
		}
		if round := m.GetCountsRound(); round != 0 && (reassigned || round != old.GetCountsRound()) {
			out.send(&nodev1.ModuleReport{Report: &nodev1.ModuleReport_Counts{Counts: a.count(name, m)}})
		}
		if check := m.GetPreflight(); check != nil {
			wanted[check.GetRollout()] = true
			if !proto.Equal(check, old.GetPreflight()) {
				a.dispatch(&request{out: out, id: check.GetRollout(), digest: check.GetDigest(), scope: check.GetScope(), check: true})
			}
		}
	}
	a.stopAllExcept(wanted)
	a.scheduleEnds(desired)
}

// An outbox holds the unsent reports of one stream.
type outbox struct {
	reports chan *nodev1.ModuleReport
	abort   context.CancelCauseFunc
}

// send queues r without blocking.
func (o *outbox) send(r *nodev1.ModuleReport) {
	select {
	case o.reports <- r:
	default:
		o.abort(errBacklog)
	}
}

func (o *outbox) sendLoop(ctx context.Context, stream Stream) {
	for {
		select {
		case r := <-o.reports:
			// After io.EOF, Recv returns the stream's actual status.
			if err := stream.Send(r); err != nil && !errors.Is(err, io.EOF) {
				o.abort(err)
			}
		case <-ctx.Done():
			return
		}
	}
}

// A request is the desired state of one actor: an assignment, a pre-flight check or a job.
type request struct {
	out        *outbox // nil if the manager expects no result
	id         string  // the module's name or, for a check, the rollout's ID
	digest     string  // the bundle, or "" to stop
	scope      *modulev1.Scope
	generation uint64
	check      bool
	job        *Job // nil unless the node has made the request itself

	reported, superseded atomic.Bool
}

func (r *request) stops() bool { return r.digest == "" }

// report sends the result of r; nil means success. Later calls update the result.
func (r *request) report(err error) {
	r.reported.Store(true)
	switch {
	case r.job != nil:
		r.job.Report(err)
	case r.out == nil, r.superseded.Load():
	case r.check:
		result := &nodev1.PreflightResult{Rollout: r.id, Problem: describeProblem(err)}
		r.out.send(&nodev1.ModuleReport{Report: &nodev1.ModuleReport_Preflight{Preflight: result}})
	default:
		result := &nodev1.ModuleResult{Module: r.id, Generation: r.generation, Problem: describeProblem(err)}
		r.out.send(&nodev1.ModuleReport{Report: &nodev1.ModuleReport_Result{Result: result}})
	}
}

// reportIfPending is like report, but leaves an existing result unchanged.
func (r *request) reportIfPending(err error) {
	if !r.reported.Load() {
		r.report(err)
	}
}

// describeProblem returns the text of err with its hint. It is empty only if err is nil.
func describeProblem(err error) string {
	if err == nil {
		return ""
	}
	text := cmp.Or(err.Error(), "no reason given")
	if hint := errs.From(err).Hint; hint != "" {
		text += "; " + hint
	}
	return stringsx.Truncate(text, maxProblem)
}
