//go:build linux

package debug

import (
	"context"
	"strconv"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"trivet/internal/errs"
	"trivet/internal/rpc/debugmd"
	"trivet/proto/metropolis/debugapi"
)

// TraceOptions holds the parameters that TraceRequest has no fields for. The
// service enforces the limits; a Tracer may use them to stop the kernel sooner.
type TraceOptions struct {
	// Owner identifies the caller to other callers who request the same tracer.
	Owner string
	// Events lists additional events to trace, as system:event.
	Events []string
	// MaxLines limits the number of lines. Zero means no limit.
	MaxLines int
	// Duration limits the running time. Zero means no limit.
	Duration time.Duration
}

// A Tracer traces the kernel.
type Tracer interface {
	// Open reserves and configures the kernel's tracing facilities, with tracing off.
	// If it fails or panics, it leaves the kernel unchanged.
	//
	// It returns an *errs.Error with code FailedPrecondition if another trace
	// conflicts, or InvalidArgument for a bad tracer or filter. Errors of other types
	// reach the caller as Unavailable.
	Open(tracer string, functionFilter, graphFilter []string, opts TraceOptions) (TraceSession, error)
}

// A TraceSession is the kernel state of one trace. Each method is called at most once.
type TraceSession interface {
	// Stream starts tracing and calls emit for each line until ctx is done or emit
	// fails. It panics only on the calling goroutine.
	Stream(ctx context.Context, emit func(line string) error) error
	// Close restores the kernel's state.
	Close() error
}

// Trace streams kernel trace lines until the caller cancels or a limit is reached.
func (s *Service) Trace(req *debugapi.TraceRequest, out grpc.ServerStreamingServer[debugapi.TraceEvent]) error {
	details := map[string]any{"tracer": req.GetTracer(), "functions": req.GetFunctionFilter(), "graphs": req.GetGraphFunctionFilter()}
	return s.serveCall(out.Context(), call{method: "Trace", roles: s.inspectRoles(), details: details, handle: func(ctx context.Context, caller string) error {
		opts, err := traceOptions(ctx)
		if err != nil {
			return err
		}
		opts.Owner = caller
		if s.cfg.Tracer == nil {
			return errs.Errorf(codes.Unavailable, "kernel tracing is unavailable on this node; it requires root and tracefs")
		}
		if opts.Duration > 0 {
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeoutCause(ctx, opts.Duration, errLimitReached)
			defer cancel()
		}
		t := &traceActor{tracer: s.cfg.Tracer, req: req, opts: opts, out: out, call: ctx}
		err = s.traces.run(ctx, t)
		details["lines"] = t.lines
		return withDefaultCode(err, codes.Unavailable, "trace")
	}})
}

func traceOptions(ctx context.Context) (TraceOptions, error) {
	o := TraceOptions{Events: metadata.ValueFromIncomingContext(ctx, debugmd.Event)}
	if text := metadataValue(ctx, debugmd.MaxLines); text != "" {
		n, err := strconv.Atoi(text)
		if err != nil || n <= 0 {
			return o, errs.Errorf(codes.InvalidArgument, "%s is %q, want a positive integer", debugmd.MaxLines, text)
		}
		o.MaxLines = n
	}
	if text := metadataValue(ctx, debugmd.Duration); text != "" {
		d, err := time.ParseDuration(text)
		if err != nil || d <= 0 {
			return o, errs.Errorf(codes.InvalidArgument, "%s is %q, want a duration such as 10s", debugmd.Duration, text)
		}
		o.Duration = d
	}
	return o, nil
}

// metadataValue returns the last value of key in the incoming metadata, or "".
func metadataValue(ctx context.Context, key string) string {
	if values := metadata.ValueFromIncomingContext(ctx, key); len(values) > 0 {
		return values[len(values)-1]
	}
	return ""
}
