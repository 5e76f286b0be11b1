//go:build linux

package debug

import (
	"context"
	"log/slog"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/node/debug/ftrace"
	"trivet/node/privilege"
)

// kernelTracer implements [Tracer] with ftrace.
type kernelTracer struct {
	tracer *ftrace.Tracer
	logger *slog.Logger
}

// A refusingTracer answers every request with an error.
type refusingTracer struct{ err error }

func (t refusingTracer) Open(string, []string, []string, TraceOptions) (TraceSession, error) {
	return nil, t.err
}

// newKernelTracer returns nil if the kernel cannot trace, so that the rest of the
// debug service can still run.
func newKernelTracer(logger *slog.Logger) Tracer {
	if privilege.Check() != nil {
		// Clients get the same code as from a kernel that cannot trace.
		return refusingTracer{errs.Errorf(codes.Unavailable, "kernel tracing needs root on the node").WithHint(privilege.Hint)}
	}
	t, err := ftrace.New(ftrace.Config{})
	if err != nil {
		logger.Warn("kernel tracing is unavailable", "err", err)
		return nil
	}
	return kernelTracer{t, logger}
}

func (t kernelTracer) Open(name string, functions, graphs []string, opts TraceOptions) (TraceSession, error) {
	s, err := t.tracer.Open(ftrace.Request{
		Tracer: name, Functions: functions, GraphFunctions: graphs, Events: opts.Events,
		MaxLines: opts.MaxLines, Duration: opts.Duration, Owner: opts.Owner,
	})
	if err != nil {
		return nil, err
	}
	return kernelSession{s, t.logger.With("tracer", name, "caller", opts.Owner)}, nil
}

type kernelSession struct {
	*ftrace.Session
	logger *slog.Logger
}

func (s kernelSession) Stream(ctx context.Context, emit func(string) error) error {
	stats, err := s.Session.Stream(ctx, emit)
	if stats.Lost > 0 {
		s.logger.Warn("trace lost events", "lines", stats.Lines, "lost", stats.Lost)
	}
	return err
}
