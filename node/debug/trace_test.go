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
	"google.golang.org/grpc/status"

	"trivet/internal/actor"
	"trivet/internal/debugmd"
	"trivet/internal/errs"
	"trivet/node/debug"
	"trivet/proto/metropolis/debugapi"
)

// endless says a line again and again, until it may not, and then that it was
// stopped: as a real tracer does.
func endless(ctx context.Context, _ string, _, _ []string, _ debug.TraceOptions, emit func(string) error) error {
	for {
		if err := emit("line \xff"); err != nil {
			return errors.Join(errors.New("undone"), err)
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
	}
}

// silent has nothing to say.
func silent(ctx context.Context, _ string, _, _ []string, _ debug.TraceOptions, _ func(string) error) error {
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

func TestATraceEndsAtItsLimits(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		tracer tracer
		limit  []string
		lines  int
	}{
		"lines": {endless, []string{debugmd.MaxLines, "3"}, 3},
		"time":  {silent, []string{debugmd.Duration, "10ms"}, 0},
		"both":  {endless, []string{debugmd.Duration, "1h", debugmd.MaxLines, "1"}, 1},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := newRig(t, func(c *debug.Config) { c.Tracer = tt.tracer })
			stream, err := r.client().Trace(metadata.AppendToOutgoingContext(t.Context(), tt.limit...), &debugapi.TraceRequest{Tracer: "function"})
			if err != nil {
				t.Fatal(err)
			}
			lines, err := drain(stream)
			if err != nil || len(lines) != tt.lines {
				t.Errorf("%d lines, then %v", len(lines), err)
			}
			for _, l := range lines {
				if l != "line \uFFFD" {
					t.Errorf("a line is %q", l)
				}
			}
			if end := r.records(2)[1]; end.Code != "OK" || end.What["lines"] != float64(tt.lines) || end.What["tracer"] != "function" {
				t.Errorf("the audit says %+v", end)
			}
		})
	}
}

func TestATraceEndsWhenTheClientGoes(t *testing.T) {
	t.Parallel()
	r := newRig(t, func(c *debug.Config) { c.Tracer = tracer(endless) })
	ctx, cancel := context.WithCancel(t.Context())
	stream, err := r.client().Trace(ctx, &debugapi.TraceRequest{Tracer: "function"})
	if err == nil {
		_, err = stream.Recv()
	}
	if err != nil {
		t.Fatal(err)
	}
	cancel()
	if end := r.records(2)[1]; end.Code != codes.Canceled.String() {
		t.Errorf("the audit says %+v", end)
	}
}

func TestWhatATracerIsAsked(t *testing.T) {
	t.Parallel()
	type question struct {
		Tracer            string
		Functions, Graphs []string
		Options           debug.TraceOptions
	}
	var got question
	r := newRig(t, func(c *debug.Config) {
		c.Tracer = tracer(func(_ context.Context, name string, functions, graphs []string, o debug.TraceOptions, _ func(string) error) error {
			o.Who = o.Who[:len("local")] // without the port
			got = question{name, functions, graphs, o}
			return nil
		})
	})
	client := r.client()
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
	want := question{"t", []string{"f", "g"}, []string{"h"}, debug.TraceOptions{Who: "local", Events: []string{"sched:a", "sched:b"}, MaxLines: 7}}
	if d := cmp.Diff(want, got); d != "" {
		t.Errorf("asked (-want +got):\n%s", d)
	}
	for _, bad := range [][]string{
		{debugmd.MaxLines, "0"},
		{debugmd.MaxLines, "many"},
		{debugmd.Duration, "-1s"},
		{debugmd.Duration, "10"},
	} {
		if err := call(bad...); status.Code(err) != codes.InvalidArgument || errs.Reason(err) != debug.ReasonLimit {
			t.Errorf("%v: %v", bad, err)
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
		"gives up": {"9", []string{"x", gap, "x", gap, "x", gap, "x"}, "panic: boom"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			release := make(chan struct{})
			r := newRig(t, func(c *debug.Config) {
				c.Tracer = tracer(func(ctx context.Context, name string, _, _ []string, _ debug.TraceOptions, emit func(string) error) error {
					if err := emit("x"); err != nil {
						return err
					}
					if name == "faulty" {
						panic("boom")
					}
					return actor.Await(ctx, release, nil)
				})
			})
			client := r.client()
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
			if errs.Reason(err) != debug.ReasonTrace || !strings.Contains(err.Error(), tt.wantErr) {
				t.Errorf("Trace() = %v, want %s with %q", err, debug.ReasonTrace, tt.wantErr)
			}

			close(release)
			if lines, err := drain(healthy); len(lines) != 0 || err != nil {
				t.Errorf("concurrent trace ended with %q, %v; want a clean end", lines, err)
			}
		})
	}
}
