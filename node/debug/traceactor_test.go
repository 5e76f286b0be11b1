//go:build linux

package debug

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"trivet/internal/actor"
	"trivet/node/debug/ftrace"
	"trivet/proto/metropolis/debugapi"
)

// A slowKernel is a kernel whose every call takes a second.
type slowKernel struct {
	openErr       error
	stream, close func() error // optional
	opened, held  int
}

func (k *slowKernel) Open(ftrace.Request) (Recording, error) {
	time.Sleep(time.Second)
	if k.openErr != nil {
		return nil, k.openErr
	}
	if k.held > 0 {
		return nil, errors.New("the previous recording is still open")
	}
	k.opened++
	k.held++
	return k, nil
}

func (k *slowKernel) Stream(context.Context, func(string) error) error {
	time.Sleep(time.Second)
	if k.stream == nil {
		return nil
	}
	return k.stream()
}

func (k *slowKernel) Close() error {
	time.Sleep(time.Second)
	k.held--
	if k.close == nil {
		return nil
	}
	return k.close()
}

type discardEvents struct {
	grpc.ServerStreamingServer[debugapi.TraceEvent]
}

func (discardEvents) Send(*debugapi.TraceEvent) error { return nil }
func (discardEvents) Context() context.Context        { return context.Background() }

// startTrace runs a trace in the background and returns the channel for its result.
func startTrace(ctx context.Context, t *testing.T, system *actor.System, k *slowKernel) <-chan error {
	runner, err := newJobRunner(system, "trace", traceRestart)
	if err != nil {
		t.Fatal(err)
	}
	result := make(chan error, 1)
	go func() { result <- runner.run(ctx, &traceActor{tracer: k.Open, out: discardEvents{}, call: ctx}) }()
	return result
}

func TestTraceShowsItsState(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		system := actor.NewSystem(actor.Options{})
		result := startTrace(t.Context(), t, system, new(slowKernel))
		var states []actor.State
		for range 3 {
			synctest.Wait()
			states = append(states, system.Snapshot(1).Children[0].Children[0].State)
			time.Sleep(time.Second)
		}
		if err := <-result; err != nil || !slices.Equal(states, []actor.State{"configuring", "streaming", "restoring"}) {
			t.Errorf("trace went through %v and returned %v", states, err)
		}
	})
}

func TestTraceAlwaysRestoresTheKernel(t *testing.T) {
	const configuring, streaming, restoring = 500 * time.Millisecond, 1500 * time.Millisecond, 2500 * time.Millisecond
	boom := errors.New("planted")
	fails := func() error { return boom }
	panics := func() error { panic(boom) }
	for name, tt := range map[string]struct {
		kernel slowKernel
		// When the caller leaves, the time limit is reached, or the process stops.
		cancel, limit, shutdown time.Duration
		wantOpened              int
		wantErr                 string
	}{
		"ends":                         {wantOpened: 1},
		"refused":                      {kernel: slowKernel{openErr: boom}, wantErr: "planted"},
		"fails":                        {kernel: slowKernel{stream: fails}, wantOpened: 1, wantErr: "planted"},
		"panics":                       {kernel: slowKernel{stream: panics}, wantOpened: 4, wantErr: "panic: planted"},
		"canceled while configuring":   {cancel: configuring, wantOpened: 1, wantErr: "stopped"},
		"canceled while streaming":     {cancel: streaming, wantOpened: 1, wantErr: "stopped"},
		"canceled while restoring":     {cancel: restoring, wantOpened: 1},
		"time limit":                   {limit: streaming, wantOpened: 1},
		"process stops":                {shutdown: streaming, wantOpened: 1, wantErr: "stopped"},
		"restoring fails":              {kernel: slowKernel{close: fails}, wantOpened: 1, wantErr: "restore"},
		"restoring panics":             {kernel: slowKernel{close: panics}, wantOpened: 1, wantErr: "restore"},
		"restoring fails at the limit": {kernel: slowKernel{close: fails}, limit: streaming, wantOpened: 1, wantErr: "restore"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				system, k := actor.NewSystem(actor.Options{}), &tt.kernel
				ctx, cancel := context.WithCancelCause(t.Context())
				defer cancel(nil)
				switch {
				case tt.cancel > 0:
					time.AfterFunc(tt.cancel, func() { cancel(nil) })
				case tt.limit > 0:
					time.AfterFunc(tt.limit, func() { cancel(errLimitReached) })
				case tt.shutdown > 0:
					time.AfterFunc(tt.shutdown, func() { _ = system.Shutdown(ctx) })
				}
				err := <-startTrace(ctx, t, system, k)
				if k.opened != tt.wantOpened || k.held != 0 {
					t.Errorf("%d recordings opened and %d left open, want %d and 0", k.opened, k.held, tt.wantOpened)
				}
				if (err != nil) != (tt.wantErr != "") || (err != nil && !strings.Contains(err.Error(), tt.wantErr)) {
					t.Errorf("error = %v, want %q", err, tt.wantErr)
				}
			})
		})
	}
}
