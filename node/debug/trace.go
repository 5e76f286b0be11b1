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
	"trivet/node/debug/ftrace"
	"trivet/proto/metropolis/debugapi"
)

// traceLimits ends a trace. Zero fields mean no limit.
type traceLimits struct {
	lines    int
	duration time.Duration
}

// A TraceScope selects the pods of a workload, or one of them. The zero value selects all pods.
type TraceScope struct{ Namespace, Workload, Pod string }

// A Tracer reserves and configures the kernel's tracing facilities, with tracing off.
// If it fails or panics, it leaves the kernel unchanged.
//
// It returns an *errs.Error with code FailedPrecondition if another trace
// conflicts, or InvalidArgument for a bad tracer or filter. Errors of other types
// reach the caller as Unavailable.
type Tracer func(ftrace.Request) (Recording, error)

// A Recording holds the kernel's tracing facilities for one trace. Each method is called at most once.
type Recording interface {
	// Stream starts tracing and calls emit for each line until ctx is done or emit
	// fails. It panics only on the calling goroutine.
	Stream(ctx context.Context, emit func(line string) error) error
	// Close restores the kernel's state.
	Close() error
}

// Trace streams kernel trace lines until the caller cancels or a limit is reached.
func (s *Service) Trace(req *debugapi.TraceRequest, out grpc.ServerStreamingServer[debugapi.TraceEvent]) error {
	details := map[string]any{"tracer": req.GetTracer(), "functions": req.GetFunctionFilter(), "graphs": req.GetGraphFunctionFilter()}
	trace := func(ctx context.Context, caller string) error {
		limits, err := parseTraceLimits(ctx)
		if err != nil {
			return err
		}
		if s.cfg.Tracer == nil {
			return errs.Errorf(codes.Unavailable, "kernel tracing is unavailable on this node; it requires root and tracefs")
		}
		if limits.duration > 0 {
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeoutCause(ctx, limits.duration, errLimitReached)
			defer cancel()
		}
		t := &traceActor{tracer: s.cfg.Tracer, maxLines: limits.lines, out: out, call: ctx, req: ftrace.Request{
			Tracer: req.GetTracer(), Functions: req.GetFunctionFilter(), GraphFunctions: req.GetGraphFunctionFilter(),
			Events: metadata.ValueFromIncomingContext(ctx, debugmd.Event), Owner: caller,
		}}
		scope := TraceScope{metadataValue(ctx, debugmd.Namespace), metadataValue(ctx, debugmd.Workload), metadataValue(ctx, debugmd.Pod)}
		if scope != (TraceScope{}) {
			if scope.Namespace == "" || scope.Workload == "" {
				return errs.Errorf(codes.InvalidArgument, "%s and %s are both required", debugmd.Namespace, debugmd.Workload)
			}
			details["workload"] = scope.Namespace + "/" + scope.Workload
			_ = out.SetHeader(metadata.Pairs(debugmd.Workload, scope.Workload)) // if the stream is broken, Send fails too
		}
		if scope.Workload != "" || s.cfg.WorkloadsOnly {
			t.req.Threads = func() (ftrace.Threads, error) { return s.cfg.Threads(scope) }
		}
		err = s.traces.run(ctx, t)
		details["lines"] = t.lines
		return withDefaultCode(err, codes.Unavailable, "trace")
	}
	return s.serveCall(out.Context(), call{method: "Trace", details: details, handle: trace})
}

func parseTraceLimits(ctx context.Context) (limits traceLimits, _ error) {
	if text := metadataValue(ctx, debugmd.MaxLines); text != "" {
		n, err := strconv.Atoi(text)
		if err != nil || n <= 0 {
			return limits, errs.Errorf(codes.InvalidArgument, "%s is %q, want a positive integer", debugmd.MaxLines, text)
		}
		limits.lines = n
	}
	if text := metadataValue(ctx, debugmd.Duration); text != "" {
		d, err := time.ParseDuration(text)
		if err != nil || d <= 0 {
			return limits, errs.Errorf(codes.InvalidArgument, "%s is %q, want a duration such as 10s", debugmd.Duration, text)
		}
		limits.duration = d
	}
	return limits, nil
}

// metadataValue returns the last value of key in the incoming metadata, or "".
func metadataValue(ctx context.Context, key string) string {
	if values := metadata.ValueFromIncomingContext(ctx, key); len(values) > 0 {
		return values[len(values)-1]
	}
	return ""
}
