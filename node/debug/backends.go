//go:build linux

package debug

import (
	"context"
	"io"
	"log/slog"

	"trivet/node/debug/ftrace"
	"trivet/node/debug/image"
)

// kernelTracer implements [Tracer] with ftrace.
type kernelTracer struct {
	tracer *ftrace.Tracer
	logger *slog.Logger
}

// newKernelTracer returns nil if tracing is unavailable, so that the rest of the
// debug service can still run.
func newKernelTracer(logger *slog.Logger) Tracer {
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

// containerdLoader implements [ImageLoader] with containerd.
type containerdLoader struct{ loader *image.Loader }

func (l containerdLoader) Load(ctx context.Context, r io.Reader, opts LoadOptions) (LoadResult, error) {
	loaded, err := l.loader.Load(ctx, r, image.Options{Unpack: opts.Unpack, Name: opts.Name})
	var result LoadResult
	for _, img := range loaded.Images {
		result.Images = append(result.Images, img.Name)
	}
	return result, err
}
