package follow

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"trivet/internal/health"
	"trivet/node/nodehealth"
	"trivet/test/kit/errtest"
)

func noRest() time.Duration { return 0 }

func TestRunEndsOnlyAStalledStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		hung := make(chan string, 1)
		nodehealth.ReportTo(func(bug health.Check, _ string) {
			if bug.Level == health.Critical {
				hung <- bug.Message
			}
		})
		defer nodehealth.ReportTo(func(health.Check, string) {})
		stalled := func() []string { return nodehealth.Latest().Awaited }
		for _, serve := range []func(context.Context, *Liveness) error{
			func(ctx context.Context, _ *Liveness) error { <-ctx.Done(); return ctx.Err() }, // the server hangs
			func(context.Context, *Liveness) error { <-hung; return nil },                   // the node hangs
		} {
			err := Run(t.Context(), "news", noRest, serve)
			if !errtest.Is(err, "UNAVAILABLE: no progress") || !slices.Contains(stalled(), "news") || len(hung) > 0 {
				t.Errorf("Run() = %v with the stalls %q and %d more hangs, want only a stall", err, stalled(), len(hung))
			}
		}
		err := Run(t.Context(), "news", noRest, func(ctx context.Context, alive *Liveness) error {
			for range 100 {
				<-alive.Due()
				alive.Confirm()
			}
			return ctx.Err()
		})
		if err != nil || slices.Contains(stalled(), "news") {
			t.Errorf("Run() of a confirmed stream = %v with the stalls %q, want neither", err, stalled())
		}
	})
}

func TestRestDelaysPingsAndIsNoSilence(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const rest, pings = time.Minute, 3
		start := time.Now()
		err := Run(t.Context(), "news", func() time.Duration { return rest }, func(ctx context.Context, alive *Liveness) error {
			for range pings {
				<-alive.Due()
				alive.Confirm()
			}
			return ctx.Err()
		})
		if took := time.Since(start); err != nil || took < (pings-1)*rest {
			t.Errorf("Run() = %v after %s, want no error and a rest after each ping", err, took)
		}
	})
}
