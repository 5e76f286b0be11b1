package follow

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"

	"trivet/internal/health"
	"trivet/node/nodehealth"
	"trivet/test/kit/errtest"
)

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
			err := Run(t.Context(), "news", serve)
			if !errtest.Is(err, "UNAVAILABLE: no progress") || !slices.Contains(stalled(), "news") || len(hung) > 0 {
				t.Errorf("Run() = %v with the stalls %q and %d more hangs, want only a stall", err, stalled(), len(hung))
			}
		}
		err := Run(t.Context(), "news", func(ctx context.Context, alive *Liveness) error {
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
