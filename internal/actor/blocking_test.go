package actor

import (
	"context"
	"os"
	"os/exec"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"trivet/test/kit/strict"
)

// plantEnv selects the blocker that a child process runs.
const plantEnv = "TRIVET_TEST_BLOCKER"

func TestBlockingActorFailsItsTest(t *testing.T) {
	handle := func(f func(*Ctx[int]) error) script[int] {
		return script[int]{handle: func(c *Ctx[int], _ int) error { return f(c) }}
	}
	ctx := context.Background()
	// The keys are the frames that the findings must contain.
	blockers := map[string]script[int]{
		").start":  {start: func(*Ctx[int]) error { time.Sleep(time.Second); return nil }},
		").handle": handle(func(*Ctx[int]) error { time.Sleep(time.Second); return nil }),
		").stop":   {stop: func(*Ctx[int], Reason) { time.Sleep(time.Second) }},
		// The following return at once here, but need not.
		"actor.Await": handle(func(*Ctx[int]) error { return Await(ctx, closedChan, nil) }),
		").push":      handle(func(c *Ctx[int]) error { return c.Self().Push(ctx, 0) }),
	}
	if name := os.Getenv(plantEnv); name != "" {
		bubble(t, Options{}, func(t *testing.T, s *System) {
			mustOffer(t, mustSpawn(t, s, blockers[name].spec("blocker")), 0)
			synctest.Wait()
		})
		return
	}
	for name := range blockers {
		cmd := exec.Command(os.Args[0], "-test.run=^"+t.Name()+"$")
		cmd.Env = append(os.Environ(), plantEnv+"="+name, strict.ReportEnv+"=")
		out, err := cmd.CombinedOutput()
		if err == nil || !strings.Contains(string(out), "an actor blocks") || !strings.Contains(string(out), name) {
			t.Errorf("test with a blocker in %s: %v, want a finding:\n%s", name, err, out)
		}
	}
}

func TestDeferRunsBetweenWorkersAndStop(t *testing.T) {
	bubble(t, Options{}, func(t *testing.T, s *System) {
		s.runBehavior = strict.Run // a deferred function may block
		var events journal[string]
		ref := mustSpawn(t, s, script[int]{
			start: func(c *Ctx[int]) error {
				c.Defer(func() { time.Sleep(time.Second); events.add("deferred") })
				c.Defer(func() { events.add("panic"); panic(errBoom) })
				c.Go("work", func(ctx context.Context) int { <-ctx.Done(); time.Sleep(time.Hour); events.add("worker"); return 0 })
				return nil
			},
			handle: func(*Ctx[int], int) error { return errBoom },
			stop:   func(_ *Ctx[int], r Reason) { events.add(r.String()) },
		}.spec("a"))
		mustOffer(t, ref, 0)
		time.Sleep(2 * time.Hour)
		ref.RequestStop()
		<-ref.Done()
		wantEqual(t, "events", strings.Join(events.all(), " "), "worker panic deferred restarting worker panic deferred stopped")
	})
}
