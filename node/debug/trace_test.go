//go:build linux

package debug_test

import (
	"context"
	"errors"
	"io"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"trivet/internal/actor"
	"trivet/internal/rpc/debugmd"
	"trivet/node/debug"
	"trivet/node/debug/ftrace"
	"trivet/proto/metropolis/debugapi"
	"trivet/test/kit/errtest"
)

// busyTracer emits lines until it is stopped, and then returns an error like the
// real tracer.
func busyTracer(ctx context.Context, _ ftrace.Request, emit func(string) error) error {
	for {
		if err := emit("line \xff"); err != nil {
			return errors.Join(errors.New("undone"), err)
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
	}
}

// idleTracer emits nothing.
func idleTracer(ctx context.Context, _ ftrace.Request, _ func(string) error) error {
	<-ctx.Done()
	return ctx.Err()
}

func drain(stream grpc.ServerStreamingClient[debugapi.TraceEvent]) (lines []string, err error) {
	for {
		m, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return lines, nil
		}
		if err != nil {
			return lines, err
		}
		lines = append(lines, m.GetRawLine())
	}
}

func TestTraceLimits(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		tracer func(context.Context, ftrace.Request, func(string) error) error
		limit  []string
		lines  int
	}{
		"lines": {busyTracer, []string{debugmd.MaxLines, "3"}, 3},
		"time":  {idleTracer, []string{debugmd.Duration, "10ms"}, 0},
		"both":  {busyTracer, []string{debugmd.Duration, "1h", debugmd.MaxLines, "1"}, 1},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newFixture(t, func(c *debug.Config) { c.Tracer = tracerFunc(tt.tracer) })
			stream, err := f.client().Trace(metadata.AppendToOutgoingContext(t.Context(), tt.limit...), &debugapi.TraceRequest{Tracer: "function"})
			if err != nil {
				t.Fatal(err)
			}
			lines, err := drain(stream)
			if err != nil || len(lines) != tt.lines {
				t.Errorf("unexpected result: %d lines, %v", len(lines), err)
			}
			for _, l := range lines {
				if l != "line \uFFFD" {
					t.Errorf("line = %q, want invalid UTF-8 replaced", l)
				}
			}
			if end := f.auditRecords(2)[1]; end.Code != "OK" || end.Details["lines"] != float64(tt.lines) || end.Details["tracer"] != "function" {
				t.Errorf("unexpected audit record: %+v", end)
			}
		})
	}
}

func TestTraceCancel(t *testing.T) {
	t.Parallel()
	f := newFixture(t, func(c *debug.Config) { c.Tracer = tracerFunc(busyTracer) })
	ctx, cancel := context.WithCancel(t.Context())
	stream, err := f.client().Trace(ctx, &debugapi.TraceRequest{Tracer: "function"})
	if err == nil {
		_, err = stream.Recv()
	}
	if err != nil {
		t.Fatal(err)
	}
	cancel()
	if end := f.auditRecords(2)[1]; end.Code != codes.Canceled.String() {
		t.Errorf("unexpected audit record: %+v", end)
	}
}

func TestTraceOptions(t *testing.T) {
	t.Parallel()
	var got ftrace.Request
	f := newFixture(t, func(c *debug.Config) {
		c.Tracer = tracerFunc(func(_ context.Context, r ftrace.Request, _ func(string) error) error {
			r.Owner = r.Owner[:len("local")] // without the port
			got = r
			return nil
		})
	})
	client := f.client()
	call := func(pairs ...string) error {
		stream, err := client.Trace(metadata.AppendToOutgoingContext(t.Context(), pairs...), &debugapi.TraceRequest{
			Tracer: "t", FunctionFilter: []string{"f", "g"}, GraphFunctionFilter: []string{"h"},
		})
		if err != nil {
			return err
		}
		_, err = drain(stream)
		return err
	}
	if err := call(debugmd.Event, "sched:a", debugmd.Event, "sched:b", debugmd.MaxLines, "7"); err != nil {
		t.Fatal(err)
	}
	want := ftrace.Request{Tracer: "t", Functions: []string{"f", "g"}, GraphFunctions: []string{"h"}, Owner: "local", Events: []string{"sched:a", "sched:b"}}
	if d := cmp.Diff(want, got); d != "" {
		t.Errorf("tracer arguments (-want +got):\n%s", d)
	}
	for _, bad := range [][]string{
		{debugmd.MaxLines, "0"},
		{debugmd.MaxLines, "many"},
		{debugmd.Duration, "-1s"},
		{debugmd.Duration, "10"},
	} {
		if err := call(bad...); !errtest.Is(err, "INVALID_ARGUMENT: want a") {
			t.Errorf("Trace() with metadata %v = %v, want INVALID_ARGUMENT: want a", bad, err)
		}
	}
}

func TestTracePanic(t *testing.T) {
	t.Parallel()
	const gap = "# trace restarted after an internal error; events were lost"
	for name, tt := range map[string]struct {
		maxLines  string
		wantLines []string
		wantErr   string
	}{
		"resumes":  {"2", []string{"x", gap, "x"}, "trace is incomplete"},
		"gives up": {"9", []string{"x", gap, "x", gap, "x", gap, "x"}, "panic: planted"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			release := make(chan struct{})
			f := newFixture(t, func(c *debug.Config) {
				c.Tracer = tracerFunc(func(ctx context.Context, r ftrace.Request, emit func(string) error) error {
					if err := emit("x"); err != nil {
						return err
					}
					if r.Tracer == "faulty" {
						panic("planted")
					}
					return actor.Await(ctx, release, nil)
				})
			})
			client := f.client()
			healthy, err := client.Trace(t.Context(), &debugapi.TraceRequest{Tracer: "healthy"})
			if err != nil {
				t.Fatal(err)
			}
			if _, err := healthy.Recv(); err != nil {
				t.Fatal(err)
			}

			ctx := metadata.AppendToOutgoingContext(t.Context(), debugmd.MaxLines, tt.maxLines)
			faulty, err := client.Trace(ctx, &debugapi.TraceRequest{Tracer: "faulty"})
			if err != nil {
				t.Fatal(err)
			}
			lines, err := drain(faulty)
			if diff := cmp.Diff(tt.wantLines, lines); diff != "" {
				t.Errorf("lines (-want +got):\n%s", diff)
			}
			if !errtest.Is(err, "UNAVAILABLE: trac") || !strings.Contains(err.Error(), tt.wantErr) {
				t.Errorf("Trace() = %v, want %s with %q", err, "UNAVAILABLE: trac", tt.wantErr)
			}

			close(release)
			if lines, err := drain(healthy); len(lines) != 0 || err != nil {
				t.Errorf("concurrent trace ended with %q, %v; want a clean end", lines, err)
			}
		})
	}
}
