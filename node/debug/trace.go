package debug

import (
	"context"
	"errors"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"trivet/internal/actor"
	"trivet/internal/debugmd"
	"trivet/internal/errs"
	"trivet/internal/fault"
	"trivet/proto/metropolis/debugapi"
)

// Reasons of errors.
const (
	// ReasonTrace: the node cannot trace, or a trace broke off.
	ReasonTrace = "TRACE_FAILED"
	// ReasonLimit: a limit in the metadata of a call makes no sense.
	ReasonLimit = "BAD_TRACE_LIMIT"
)

// TraceOptions are what there is to say besides the contract's fields. The service
// ends a trace at its limits by itself; a tracer may use them to ask the kernel for
// no more than is needed.
type TraceOptions struct {
	// Who traces, for others who have to wait for the end of it.
	Who string
	// Events are traced whatever the tracer is, as system:event.
	Events []string
	// MaxLines is how many lines will be taken; 0: as many as come.
	MaxLines int
	// Duration is how long lines will be taken; 0: until the caller goes.
	Duration time.Duration
}

// Tracer has the kernel trace.
type Tracer interface {
	// Trace calls emit for each line, from one goroutine at a time, until ctx ends
	// or emit returns an error, and has undone everything when it returns. Both are
	// an orderly end: what is returned then does not matter. Errors before that are
	// those of the contract, as *errs.Error: FailedPrecondition if another trace is
	// in the way, InvalidArgument for a tracer or filter that the kernel does not
	// take. Any other becomes Unavailable.
	Trace(ctx context.Context, tracer string, functionFilter, graphFilter []string, opts TraceOptions, emit func(line string) error) error
}

// errEnough ends a trace that has reached a limit.
var errEnough = errors.New("the caller wanted no more than that")

// Trace implements the contract.
func (s *Service) Trace(req *debugapi.TraceRequest, out grpc.ServerStreamingServer[debugapi.TraceEvent]) error {
	what := map[string]any{"tracer": req.GetTracer(), "functions": req.GetFunctionFilter(), "graphs": req.GetGraphFunctionFilter()}
	return s.run(out.Context(), call{method: "Trace", roles: s.inspectRoles(), what: what, do: func(ctx context.Context, who string) error {
		opts, err := traceOptions(ctx)
		if err != nil {
			return err
		}
		opts.Who = who
		if s.cfg.Tracer == nil {
			return errs.New(codes.Unavailable, ReasonTrace, "this node cannot trace")
		}
		t := &traceJob{tracer: s.cfg.Tracer, req: req, opts: opts, out: out}
		err = s.runTrace(ctx, t)
		what["lines"] = t.lines
		return err
	}})
}

// runTrace runs t in an actor. The limits in t.opts apply across restarts.
func (s *Service) runTrace(ctx context.Context, t *traceJob) error {
	if t.opts.Duration > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeoutCause(ctx, t.opts.Duration, errEnough)
		defer cancel()
	}
	err := s.traces.run(ctx, t.run)
	if errors.Is(err, actor.ErrStopped) && errors.Is(context.Cause(ctx), errEnough) {
		err = nil
	}
	if err == nil && t.unfinished > 0 {
		return errs.New(codes.Unavailable, ReasonTrace, "trace is incomplete: events were lost after an internal error").
			WithHint("run `trivet debug logs root.debug --recursive` for the stack trace")
	}
	return coded(err, codes.Unavailable, ReasonTrace, "trace")
}

// traceRestart is the restart policy of a trace. It gives up quickly because the
// caller is waiting.
var traceRestart = actor.RestartPolicy{Intensity: 3}

// traceGapLine marks the position of a restart in the output. A leading '#'
// denotes a comment in ftrace output.
const traceGapLine = "# trace restarted after an internal error; events were lost"

// traceJob is the state of a trace that survives restarts of its actor. It needs
// no lock: attempts never overlap, and the handler waits for the last one.
type traceJob struct {
	tracer Tracer
	req    *debugapi.TraceRequest
	opts   TraceOptions
	out    grpc.ServerStreamingServer[debugapi.TraceEvent]

	lines      int // kernel lines sent
	unfinished int // attempts that are running or have panicked
}

// run makes one attempt at the trace.
func (t *traceJob) run(ctx context.Context) error {
	if t.reachedMaxLines() {
		return nil
	}
	if t.unfinished > 0 {
		if err := t.out.Send(&debugapi.TraceEvent{RawLine: traceGapLine}); err != nil {
			return err
		}
	}
	t.unfinished++
	err := t.tracer.Trace(ctx, t.req.GetTracer(), t.req.GetFunctionFilter(), t.req.GetGraphFunctionFilter(), t.opts, t.emit)
	t.unfinished--
	if t.reachedMaxLines() {
		return nil
	}
	return err
}

func (t *traceJob) emit(line string) error {
	fault.Trace()
	if err := t.out.Send(&debugapi.TraceEvent{RawLine: strings.ToValidUTF8(line, "\uFFFD")}); err != nil {
		return err
	}
	t.lines++
	if t.reachedMaxLines() {
		return errEnough
	}
	return nil
}

func (t *traceJob) reachedMaxLines() bool { return t.opts.MaxLines > 0 && t.lines >= t.opts.MaxLines }

func traceOptions(ctx context.Context) (TraceOptions, error) {
	o := TraceOptions{Events: metadata.ValueFromIncomingContext(ctx, debugmd.Event)}
	if text := single(ctx, debugmd.MaxLines); text != "" {
		n, err := strconv.Atoi(text)
		if err != nil || n <= 0 {
			return o, errs.New(codes.InvalidArgument, ReasonLimit, "%s is %q, want a number above 0", debugmd.MaxLines, text)
		}
		o.MaxLines = n
	}
	if text := single(ctx, debugmd.Duration); text != "" {
		d, err := time.ParseDuration(text)
		if err != nil || d <= 0 {
			return o, errs.New(codes.InvalidArgument, ReasonLimit, "%s is %q, want a duration such as 10s", debugmd.Duration, text)
		}
		o.Duration = d
	}
	return o, nil
}

// single returns the last value of a key in the metadata of a call, or "".
func single(ctx context.Context, key string) string {
	if values := metadata.ValueFromIncomingContext(ctx, key); len(values) > 0 {
		return values[len(values)-1]
	}
	return ""
}
