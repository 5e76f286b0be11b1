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

	"trivet/internal/debugmd"
	"trivet/internal/errs"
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
	return s.run(out.Context(), call{method: "Trace", roles: debuggers, what: what, do: func(ctx context.Context, who string) error {
		opts, err := traceOptions(ctx)
		if err != nil {
			return err
		}
		opts.Who = who
		if s.cfg.Tracer == nil {
			return errs.New(codes.Unavailable, ReasonTrace, "this node cannot trace")
		}
		lines := 0
		defer func() { what["lines"] = lines }()
		return s.trace(ctx, req, opts, func(line string) error {
			lines++
			return out.Send(&debugapi.TraceEvent{RawLine: strings.ToValidUTF8(line, "\uFFFD")})
		})
	}})
}

// trace runs the tracer within the limits.
func (s *Service) trace(ctx context.Context, req *debugapi.TraceRequest, opts TraceOptions, send func(string) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	if opts.Duration > 0 {
		timer := time.AfterFunc(opts.Duration, func() { cancel(errEnough) })
		defer timer.Stop()
	}
	lines := 0
	err := s.cfg.Tracer.Trace(ctx, req.GetTracer(), req.GetFunctionFilter(), req.GetGraphFunctionFilter(), opts, func(line string) error {
		if err := context.Cause(ctx); err != nil {
			return err
		}
		if err := send(line); err != nil {
			return err
		}
		if lines++; lines == opts.MaxLines {
			cancel(errEnough)
			return errEnough
		}
		return nil
	})
	if errors.Is(context.Cause(ctx), errEnough) {
		return nil
	}
	return coded(err, codes.Unavailable, ReasonTrace, "trace")
}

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
