//go:build linux

package debug

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/internal/actor"
	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
	"trivet/node/debug/ftrace"
	"trivet/proto/metropolis/debugapi"
)

// The states of a trace, in order. Each has one worker.
const (
	traceConfiguring actor.State = "configuring"
	traceStreaming   actor.State = "streaming"
	traceRestoring   actor.State = "restoring"
)

// traceGapLine marks the position of a restart in the output. A leading '#'
// denotes a comment in ftrace output.
const traceGapLine = "# trace restarted after an internal error; events were lost"

// configureTime is how long the kernel may take to patch all its functions for a trace.
const configureTime = 30 * time.Second

// traceRestart is the restart policy of a trace. It gives up quickly because the
// caller is waiting.
var traceRestart = actor.RestartPolicy{Intensity: 3, OnExceed: actor.FailOwner}

// errLimitReached stops a trace at its line or time limit.
var errLimitReached = errors.New("trace limit reached")

// A traceActor is the job of a trace. It owns the kernel's tracing state from the
// moment that a worker has acquired it, and restores it however the trace ends. After
// a panic it starts over with the unused part of its limits.
type traceActor struct {
	tracer   Tracer
	req      ftrace.Request
	maxLines int // zero means no limit
	out      grpc.ServerStreamingServer[debugapi.TraceEvent]
	call     context.Context // done when the caller leaves or the time limit is reached

	state actor.State
	err   error // why the trace ended; valid in traceRestoring

	// The workers write the following, because their results are dropped if the actor
	// stops. No lock is needed: one runs at a time, and other code reads only after it.
	recording  Recording // nil while the kernel is untouched
	restoreErr error
	lines      int // kernel lines sent
	unfinished int // calls to Stream that are running or have panicked
}

// Start configures the kernel.
func (t *traceActor) Start(c *actor.Ctx[stepDone]) error {
	// Handle is not called after a panic, a canceled call or a shutdown.
	c.Defer(func() { t.restore(c) })
	if t.reachedMaxLines() {
		// The previous incarnation panicked after its last line.
		t.finish(c, nil)
		return nil
	}
	t.enter(c, traceConfiguring, func(ctx context.Context) (err error) {
		ctx, end := actor.Step(ctx, "configure the trace")
		defer end()
		defer time.AfterFunc(configureTime, actor.AllowStall(ctx)).Stop()
		t.recording, err = t.tracer(t.req)
		return err
	})
	return nil
}

// Handle moves to the next state when the worker of the current one has returned.
func (t *traceActor) Handle(c *actor.Ctx[stepDone], m stepDone) error {
	switch {
	case t.state == traceRestoring:
		c.StopSelf()
	case t.state == traceConfiguring && m.err == nil:
		t.enter(c, traceStreaming, t.stream)
	default:
		t.finish(c, m.err)
	}
	return nil
}

// Stop has nothing left to release.
func (*traceActor) Stop(*actor.Ctx[stepDone], actor.Reason) {}

func (t *traceActor) enter(c *actor.Ctx[stepDone], state actor.State, work func(context.Context) error) {
	t.state = state
	c.SetState(state)
	// The caller sets the pace of the stream, and restoring may wait for the disk.
	c.GoUntilStopped(string(state), func(ctx context.Context) stepDone { return stepDone{work(ctx)} })
}

func (t *traceActor) finish(c *actor.Ctx[stepDone], err error) {
	t.err = err
	t.enter(c, traceRestoring, func(context.Context) error {
		t.restore(c)
		return nil
	})
}

// restore closes the recording, if one is open.
func (t *traceActor) restore(c *actor.Ctx[stepDone]) {
	recording := t.recording
	if recording == nil {
		return
	}
	t.recording = nil
	// A restart would trace again on top of the unrestored kernel state, so a panic is an error.
	if err := panics.Try(recording.Close); err != nil {
		// Log it too, because the caller may be gone.
		c.Logger().Error("failed to restore the kernel's tracing state", "err", err)
		t.restoreErr = fmt.Errorf("restore the kernel's tracing state: %w", err)
	}
}

func (t *traceActor) stream(ctx context.Context) error {
	// Past the time limit, Send may still wait for a slow caller, but not for one that has left.
	present, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	defer context.AfterFunc(t.out.Context(), cancel)()
	defer actor.StepWhenDone(present, "end the trace", 0)()

	if t.unfinished > 0 {
		if err := t.out.Send(&debugapi.TraceEvent{RawLine: traceGapLine}); err != nil {
			return err
		}
	}
	t.unfinished++
	err := t.recording.Stream(ctx, t.emit)
	t.unfinished--
	return err
}

func (t *traceActor) emit(line string) error {
	if err := t.out.Send(&debugapi.TraceEvent{RawLine: strings.ToValidUTF8(line, "\uFFFD")}); err != nil {
		return err
	}
	t.lines++
	if t.reachedMaxLines() {
		return errLimitReached
	}
	return nil
}

func (t *traceActor) reachedMaxLines() bool { return t.maxLines > 0 && t.lines >= t.maxLines }

func (t *traceActor) result() error {
	finished := t.state == traceRestoring
	timedOut := errors.Is(context.Cause(t.call), errLimitReached)
	switch {
	case t.restoreErr != nil:
		return t.restoreErr // outlasts the trace, so it matters most
	case t.reachedMaxLines():
		// Stream has only passed on the error from emit.
	case finished && t.err != nil:
		return t.err
	case !finished && !timedOut:
		return actor.ErrStopped
	}
	if t.unfinished > 0 {
		return errs.Errorf(codes.Unavailable, "trace is incomplete: events were lost after an internal error").
			WithHint("run `trivet debug logs root.debug` for the stack trace")
	}
	return nil
}
