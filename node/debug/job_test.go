//go:build linux

package debug

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/actor"
	"trivet/internal/errs"
	"trivet/test/kit/stepper"
)

func TestFullMailboxIsResourceExhausted(t *testing.T) {
	// The stepper never runs, so the supervisor never drains its mailbox.
	system := actor.NewSystem(actor.Options{Stepper: stepper.New(time.Now())})
	runner, err := newJobRunner(system, "test", actor.RestartPolicy{})
	if err != nil {
		t.Fatal(err)
	}
	for range supervisorMailbox {
		if err := runner.supervisor.Offer(startJob{}); err != nil {
			t.Fatal(err)
		}
	}
	if err := runner.run(t.Context(), nil); errs.Code(err) != codes.ResourceExhausted {
		t.Errorf("run() = %v, want ResourceExhausted", err)
	}
}

func TestJobLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		runner, err := newJobRunner(actor.NewSystem(actor.Options{}), "test", actor.RestartPolicy{})
		if err != nil {
			t.Fatal(err)
		}
		block := func(ctx context.Context) error { <-ctx.Done(); return nil }
		succeed := newLoadActor(func(context.Context) error { return nil })

		ctx, cancel := context.WithCancel(t.Context())
		for range maxJobs {
			go func() { _ = runner.run(ctx, newLoadActor(block)) }()
			synctest.Wait()
		}
		if err := runner.run(t.Context(), succeed); errs.Code(err) != codes.ResourceExhausted {
			t.Errorf("run() at the limit = %v, want ResourceExhausted", err)
		}
		cancel()
		synctest.Wait()
		if err := runner.run(t.Context(), succeed); err != nil {
			t.Errorf("run() after canceling the other jobs = %v, want nil", err)
		}
	})
}
