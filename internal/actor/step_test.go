package actor

import (
	"context"
	"testing"
	"time"

	"trivet/test/kit/stepper"
)

func TestWorkerIsBoundedOnStepper(t *testing.T) {
	st := stepper.New(time.Unix(0, 0))
	s := NewSystem(Options{Stepper: st})
	var cause error
	mustSpawn(t, s, script[int]{
		start: inWorker(func(ctx context.Context) {
			_ = Await(ctx, nil, nil)
			cause = context.Cause(ctx)
		}),
		handle: func(*Ctx[int], int) error { return nil },
	}.spec("a"))
	st.Settle()
	st.SetElapsed(time.Hour)
	st.Settle()
	if cause != nil {
		t.Fatalf("a pause of the process has canceled the worker: %v", cause)
	}
	for range cancelAfter / checkInterval {
		st.SetElapsed(st.Elapsed() + checkInterval)
		st.Settle()
	}
	wantErr(t, "cause", cause, context.DeadlineExceeded)
	s.root.RequestStop()
	st.Settle()
}
