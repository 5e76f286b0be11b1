//go:build linux

package debug

import (
	"context"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc/codes"

	"trivet/internal/actor"
	"trivet/internal/errs"
)

func TestJobLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		runner, err := newJobRunner(actor.NewSystem(actor.Options{}), "test", actor.RestartPolicy{OnExceed: actor.FailOwner})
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
