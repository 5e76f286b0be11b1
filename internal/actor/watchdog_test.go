package actor

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"trivet/internal/health"
)

// hangTime is how long hang blocks.
const hangTime = time.Minute

func hang() { time.Sleep(hangTime) }

func startHangingWorker(c *Ctx[int]) {
	c.GoUntilStopped("w", func(context.Context) int { hang(); return 0 })
}

// inWorker returns a handler that calls f in a bounded worker.
func inWorker(f func(context.Context)) func(*Ctx[int]) error {
	return func(c *Ctx[int]) error {
		c.Go("w", func(ctx context.Context) int { f(ctx); return 0 })
		return nil
	}
}

func startHangingStep(c *Ctx[int]) error {
	c.GoUntilStopped("loop", func(ctx context.Context) int {
		_, end := Step(ctx, "w")
		defer end()
		hang()
		return 0
	})
	return nil
}

// hangWhenDone returns a handler whose worker ignores that its own context ends after limit.
func hangWhenDone(limit, grace time.Duration) func(*Ctx[int]) error {
	return func(c *Ctx[int]) error {
		c.GoUntilStopped("loop", func(ctx context.Context) int {
			ctx, cancel := context.WithTimeout(ctx, limit)
			defer cancel()
			defer StepWhenDone(ctx, "w", grace)()
			hang()
			return 0
		})
		return nil
	}
}

func hangInStall(limit time.Duration) func(context.Context) {
	return func(ctx context.Context) {
		ctx, cancel := context.WithTimeout(ctx, limit)
		defer cancel()
		defer AllowStall(ctx)()
		hang()
	}
}

var inStep = delay{failure: "it waits for work that does not end (w)"}

func TestWatchdog(t *testing.T) {
	for name, test := range map[string]struct {
		handle func(*Ctx[int]) error
		policy OnExceed
		want   delay
	}{
		"call":            {func(*Ctx[int]) error { hang(); return nil }, Quarantine, inCall},
		"restart":         {func(c *Ctx[int]) error { startHangingWorker(c); return errBoom }, Quarantine, inRestart},
		"deferred":        {func(c *Ctx[int]) error { c.Defer(hang); return errBoom }, FailOwner, inRestart},
		"stop":            {func(c *Ctx[int]) error { startHangingWorker(c); c.StopSelf(); return nil }, Quarantine, inStop},
		"step":            {startHangingStep, Quarantine, inStep},
		"worker":          {inWorker(func(context.Context) { hang() }), Quarantine, inStep},
		"canceled worker": {inWorker(func(ctx context.Context) { <-ctx.Done() }), Quarantine, delay{}},
		"stall":           {inWorker(hangInStall(time.Hour)), Quarantine, delay{}},
		"overdue stall":   {inWorker(hangInStall(time.Second)), Quarantine, inStep},
		"not done":        {hangWhenDone(time.Hour, 0), Quarantine, delay{}},
		"within grace":    {hangWhenDone(time.Second, time.Hour), Quarantine, delay{}},
		"past grace":      {hangWhenDone(time.Second, time.Second), Quarantine, inStep},
		"slow caller":     {func(c *Ctx[int]) error { startHangingWorker(c); c.StopSelf(); return nil }, FailOwner, delay{}},
		"long worker":     {func(c *Ctx[int]) error { startHangingWorker(c); return nil }, Quarantine, delay{}},
		"slow and steady": {func(c *Ctx[int]) error { time.Sleep(3 * time.Second); return c.Self().Offer(1) }, Quarantine, delay{}},
	} {
		t.Run(name, func(t *testing.T) {
			var found journal[*HungError]
			bubble(t, Options{OnHung: found.add}, func(t *testing.T, s *System) {
				spec := script[int]{handle: func(c *Ctx[int], m int) error {
					if m == 0 { // a worker's result
						return nil
					}
					return test.handle(c)
				}}.spec("a")
				spec.Restart.OnExceed = test.policy
				mustOffer(t, mustSpawn(t, s, spec), 1)
				defer time.Sleep(hangTime)
				time.Sleep(hangTime / 2)
				got := found.all()
				if test.want == (delay{}) {
					wantEqual(t, "reports", len(got), 0)
					return
				}
				if len(got) != 1 || got[0].delay != test.want || !strings.Contains(got[0].Stack, "actor.hang") {
					t.Fatalf("reports: %v, want one with the stack, saying that %s", got, test.want.failure)
				}
				wantEqual(t, "state", s.Snapshot(1).Children[0].State, StateHung)
			})
		})
	}
}

func TestWatchdogAllowsForStarvation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var found journal[*HungError]
		s := NewSystem(Options{OnHung: found.add})
		s.watchdog.stop() // the test makes the checks
		mustSpawn(t, s, script[int]{start: func(*Ctx[int]) error { hang(); return nil }}.spec("a"))
		synctest.Wait()
		for range 30 {
			s.watchdog.check(health.Discount(checkInterval, time.Second))
		}
		wantEqual(t, "reports after late checks", len(found.all()), 0)
		wantEqual(t, "watched actors", len(s.watchdog.watches), 1) // the idle root is not
		for range 30 {
			s.watchdog.check(health.Discount(checkInterval, time.Second))
		}
		wantEqual(t, "reports after many late checks", len(found.all()), 1)
		wantErr(t, "shutdown", s.Shutdown(t.Context()), ErrHung)
		<-s.root.Done()
	})
}
