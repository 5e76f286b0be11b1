package actor

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"trivet/internal/health"
)

// failingSpec returns a Spec whose Start always fails, and a journal of the start
// times.
func failingSpec(name string, p RestartPolicy) (Spec[int], *journal[time.Time]) {
	var times journal[time.Time]
	spec := script[int]{start: func(*Ctx[int]) error {
		times.add(time.Now())
		return errBoom
	}}.spec(name)
	spec.Restart = p
	return spec, &times
}

func TestBackoffGrows(t *testing.T) {
	bubble(t, Options{}, func(t *testing.T, s *System) {
		spec, times := failingSpec("a", RestartPolicy{Intensity: 12, Window: time.Hour})
		ref := mustSpawn(t, s, spec)
		<-ref.Done()
		got := times.all()
		wantEqual(t, "starts", len(got), 13)
		want := DefaultRestartMin
		for i := 1; i < len(got); i++ {
			delay := got[i].Sub(got[i-1])
			low, high := time.Duration(0.8*float64(want)), time.Duration(1.2*float64(want))
			if delay < low || delay > min(high, DefaultRestartMax) {
				t.Errorf("delay %d: %v, want %v ± 20 %%", i, delay, want)
			}
			want = min(2*want, DefaultRestartMax)
		}
	})
}

func TestBackoffForgetsOldFailures(t *testing.T) {
	var h history
	p := RestartPolicy{Min: time.Second, Intensity: 2}.withDefaults()
	now := time.Unix(0, 0)
	near := func(d, want time.Duration) {
		t.Helper()
		if d < want*8/10 || d > want*12/10 {
			t.Errorf("delay %v, want about %v", d, want)
		}
	}
	for _, want := range []time.Duration{time.Second, 2 * time.Second} {
		d, ok := h.nextRestart(p, now, 0.9)
		wantEqual(t, "allowed", ok, true)
		near(d, want)
	}
	_, ok := h.nextRestart(p, now, 0.5)
	wantEqual(t, "third within the window", ok, false)
	d, ok := h.nextRestart(p, now.Add(p.Window), 0.1)
	wantEqual(t, "third after the window", ok, true)
	near(d, time.Second)
}

func TestPolicyDefaults(t *testing.T) {
	want := RestartPolicy{
		Min: 100 * time.Millisecond, Max: 10 * time.Second, Intensity: 5, Window: time.Minute,
	}
	if diff := cmp.Diff(want, RestartPolicy{}.withDefaults()); diff != "" {
		t.Errorf("restart policy (-want +got):\n%s", diff)
	}
	wantEqual(t, "NoRestart", RestartPolicy{Intensity: NoRestart}.withDefaults().Intensity, 0)
	wantEqual(t, "Max below Min", RestartPolicy{Min: time.Hour}.withDefaults().Max, time.Hour)
}

func TestFailedActorLeavesSiblingsAlone(t *testing.T) {
	var out logBuffer
	bubble(t, Options{Logger: out.logger(slog.LevelWarn), OnEscalate: func(child string, err error) {
		t.Errorf("escalated: %s: %v", child, err)
	}}, func(t *testing.T, s *System) {
		g := mustGroup(t, s, "agents")
		var log journal[string]
		sibling := mustSpawn(t, g, recorderSpec(&log))
		spec, times := failingSpec("bad", RestartPolicy{})
		var reasons journal[Reason]
		inner := spec.New
		spec.New = func() Behavior[int] {
			b := inner().(script[int])
			b.stop = func(_ *Ctx[int], r Reason) { reasons.add(r) }
			return b
		}
		var lost journal[int]
		spec.Lost = lost.add
		bad := mustSpawn(t, g, spec)
		mustOffer(t, bad, 1, 2)
		<-bad.Done()
		wantEqual(t, "starts", len(times.all()), 1+DefaultRestartIntensity)
		wantErr(t, "Err", bad.Err(), ErrFailed)
		wantErr(t, "Err", bad.Err(), errBoom)
		wantErr(t, "offer", bad.Offer(3), ErrStopped)
		if diff := cmp.Diff([]int{1, 2}, lost.all()); diff != "" {
			t.Errorf("lost (-want +got):\n%s", diff)
		}
		want := []Reason{
			ReasonRestarting, ReasonRestarting, ReasonRestarting, ReasonRestarting, ReasonRestarting,
			ReasonFailed,
		}
		if diff := cmp.Diff(want, reasons.all()); diff != "" {
			t.Errorf("reasons (-want +got):\n%s", diff)
		}
		mustOffer(t, sibling, "still here")
		synctest.Wait()
		if diff := cmp.Diff([]string{"start", "still here"}, log.all()); diff != "" {
			t.Errorf("sibling (-want +got):\n%s", diff)
		}
		stats := s.Stats().Kinds["bad"]
		if diff := cmp.Diff(KindStats{Lost: 2, Failures: 6, Restarts: 5}, stats); diff != "" {
			t.Errorf("stats (-want +got):\n%s", diff)
		}
	})
	if got := strings.Count(out.String(), "restart limit"); got != 1 {
		t.Errorf("the end was logged %d times:\n%s", got, out.String())
	}
}

// escalations collects the calls of OnEscalate.
type escalations struct{ journal[string] }

func (e *escalations) record(child string, reason error) {
	e.add(fmt.Sprintf("%s: %v", child, reason))
}

func TestGroupEscalatesWhenTooManyAreQuarantined(t *testing.T) {
	var esc escalations
	bubble(t, Options{OnEscalate: esc.record}, func(t *testing.T, s *System) {
		leader := mustGroup(t, s, "leader@3")
		agents := mustGroup(t, leader, "agents")
		good := mustSpawn(t, agents, script[int]{}.spec("good"))
		for i := range minQuarantined {
			if i > 0 && len(esc.all()) > 0 {
				t.Errorf("escalated after %d: %v", i, esc.all())
			}
			spawnQuarantined(t, agents, fmt.Sprintf("bad:%d", i))
			synctest.Wait()
		}
		want := []string{"leader@3: leader@3.agents: 20 of 21 children quarantined within 1m0s, " +
			"the last one: leader@3.agents.bad:19: start: planted"}
		if diff := cmp.Diff(want, esc.all()); diff != "" {
			t.Errorf("escalations (-want +got):\n%s", diff)
		}
		// The group keeps running after it escalates.
		wantEqual(t, "good", good.Err(), nil)
		mustSpawn(t, agents, script[int]{}.spec("another"))
		// The count was reset, so one more quarantine does not escalate.
		spawnQuarantined(t, agents, "bad:20")
		synctest.Wait()
		wantEqual(t, "escalations", len(esc.all()), 1)
	})
}

func TestQuarantinesAreForgottenAfterTheWindow(t *testing.T) {
	var esc escalations
	bubble(t, Options{OnEscalate: esc.record}, func(t *testing.T, s *System) {
		g := mustGroup(t, s, "g")
		for range 2 * minQuarantined {
			// Its repeated quarantines count once.
			ref := spawnQuarantined(t, g, "bad")
			time.Sleep(quarantineWindow)
			ref.RequestStop()
		}
		wantEqual(t, "escalations", len(esc.all()), 0)
	})
}

func TestQuarantineShare(t *testing.T) {
	var esc escalations
	bubble(t, Options{OnEscalate: esc.record}, func(t *testing.T, s *System) {
		g := mustGroup(t, s, "g")
		for range 220 {
			mustSpawn(t, g, script[int]{}.spec("good"))
		}
		// The 25th quarantine reaches 10% of all children.
		for i := range 25 {
			wantEqual(t, fmt.Sprintf("escalations after %d", i), len(esc.all()), 0)
			spawnQuarantined(t, g, "bad")
			synctest.Wait()
		}
		wantEqual(t, "escalations", len(esc.all()), 1)
	})
}

func TestActorEscalation(t *testing.T) {
	escalating := RestartPolicy{Intensity: NoRestart, OnExceed: Escalate}

	t.Run("below the root", func(t *testing.T) {
		var esc escalations
		bubble(t, Options{OnEscalate: esc.record}, func(t *testing.T, s *System) {
			spec, _ := failingSpec("raftbridge", escalating)
			ref := mustSpawn(t, s, spec)
			<-ref.Done()
			synctest.Wait()
			wantErr(t, "Err", ref.Err(), ErrFailed)
			if diff := cmp.Diff([]string{"raftbridge: raftbridge: start: planted"}, esc.all()); diff != "" {
				t.Errorf("escalations (-want +got):\n%s", diff)
			}
		})
	})

	t.Run("below groups", func(t *testing.T) {
		var esc escalations
		bubble(t, Options{OnEscalate: esc.record}, func(t *testing.T, s *System) {
			leader := mustGroup(t, s, "leader@3")
			inner := mustGroup(t, leader, "inner")
			spec, _ := failingSpec("projector", escalating)
			<-mustSpawn(t, inner, spec).Done()
			synctest.Wait()
			want := []string{"leader@3: leader@3.inner.projector: start: planted"}
			if diff := cmp.Diff(want, esc.all()); diff != "" {
				t.Errorf("escalations (-want +got):\n%s", diff)
			}
			wantEqual(t, "group", leader.Err(), nil)
		})
	})

	t.Run("below an actor", func(t *testing.T) {
		bubble(t, Options{}, func(t *testing.T, s *System) {
			starts := 0
			parent := mustSpawn(t, s, script[int]{start: func(c *Ctx[int]) error {
				starts++
				if starts == 1 {
					spec, _ := failingSpec("bad", escalating)
					_, err := Spawn(c, spec)
					return err
				}
				return nil
			}}.spec("parent"))
			time.Sleep(time.Second)
			synctest.Wait()
			wantEqual(t, "starts of the parent", starts, 2)
			wantEqual(t, "parent", parent.Err(), nil)
			wantEqual(t, "Live children", s.Stats().Kinds["bad"].Live, 0)
		})
	})

	t.Run("of a group below an actor", func(t *testing.T) {
		bubble(t, Options{}, func(t *testing.T, s *System) {
			starts := 0
			var groups journal[*Group]
			mustSpawn(t, s, script[int]{start: func(c *Ctx[int]) error {
				starts++
				g, err := SpawnGroup(c, "g")
				if err != nil || starts > 1 {
					return err
				}
				groups.add(g)
				spec, _ := failingSpec("bad", escalating)
				_, err = Spawn(g, spec)
				return err
			}}.spec("parent"))
			time.Sleep(time.Second)
			synctest.Wait()
			wantEqual(t, "starts of the parent", starts, 2)
			wantErr(t, "its first group", groups.all()[0].Err(), ErrStopped)
			wantEqual(t, "Restarts", s.Stats().Kinds["parent"].Restarts, 1)
		})
	})
}

// Children that escalate together fail their parent only once.
func TestParentFailsOnce(t *testing.T) {
	bubble(t, Options{}, func(t *testing.T, s *System) {
		starts := 0
		mustSpawn(t, s, script[int]{start: func(c *Ctx[int]) error {
			starts++
			if starts > 1 {
				return nil
			}
			for range 3 {
				spec, _ := failingSpec("bad", RestartPolicy{Intensity: NoRestart, OnExceed: Escalate})
				if _, err := Spawn(c, spec); err != nil {
					return err
				}
			}
			return nil
		}}.spec("parent"))
		time.Sleep(time.Minute)
		synctest.Wait()
		wantEqual(t, "starts", starts, 2)
		wantEqual(t, "Restarts", s.Stats().Kinds["parent"].Restarts, 1)
	})
}

func TestStoppingAGroupStopsItsSubtreeFirst(t *testing.T) {
	bubble(t, Options{}, func(t *testing.T, s *System) {
		leader := mustGroup(t, s, "leader")
		inner := mustGroup(t, leader, "inner")
		var log journal[string]
		slow := script[int]{
			start: func(c *Ctx[int]) error {
				c.Go("w", func(ctx context.Context) int {
					<-ctx.Done()
					time.Sleep(time.Second)
					log.add(c.Name() + " worker")
					return 0
				})
				return nil
			},
			stop: func(c *Ctx[int], r Reason) { log.add(c.Name() + " " + r.String()) },
		}
		a := mustSpawn(t, inner, slow.spec("a"))
		mustSpawn(t, s, slow.spec("other"))
		synctest.Wait()
		ctx, cancel := context.WithTimeout(context.Background(), 100*time.Millisecond)
		defer cancel()
		wantErr(t, "stop with a short deadline", leader.Stop(ctx), context.DeadlineExceeded)
		wantErr(t, "offer", a.Offer(1), ErrStopped)
		_, err := Spawn(leader, slow.spec("late"))
		wantErr(t, "spawn", err, ErrStopped)
		wantEqual(t, "Err", leader.Err(), nil)
		if err := leader.Stop(testContext(t)); err != nil {
			t.Fatal(err)
		}
		if diff := cmp.Diff([]string{"leader.inner.a worker", "leader.inner.a stopped"}, log.all()); diff != "" {
			t.Errorf("log (-want +got):\n%s", diff)
		}
		wantErr(t, "inner", inner.Err(), ErrStopped)
		wantErr(t, "leader", leader.Err(), ErrStopped)
		<-inner.Done()
		inner.RequestStop()
		wantEqual(t, "Live groups", s.Stats().Kinds["group"].Live, 1) // the root
	})
}

func TestOnEscalateMayShutDown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		done := make(chan error, 1)
		var s *System
		s = NewSystem(Options{OnEscalate: func(string, error) { done <- s.Shutdown(testContext(t)) }})
		spec, _ := failingSpec("bad", RestartPolicy{Intensity: NoRestart, OnExceed: Escalate})
		mustSpawn(t, s, spec)
		wantEqual(t, "shutdown", <-done, nil)
	})
}

func TestEscalationsOfOneChildAreMerged(t *testing.T) {
	var esc escalations
	var release chan struct{}
	bubble(t, Options{OnEscalate: func(child string, _ error) {
		esc.record(child, nil)
		<-release
	}}, func(t *testing.T, s *System) {
		release = make(chan struct{}) // must be created inside the bubble
		for range 4 {
			for _, name := range []string{"a", "b"} {
				spec, _ := failingSpec(name, RestartPolicy{Intensity: NoRestart, OnExceed: Escalate})
				<-mustSpawn(t, s, spec).Done()
				synctest.Wait()
			}
		}
		close(release)
		synctest.Wait()
		if diff := cmp.Diff([]string{"a: <nil>", "b: <nil>", "a: <nil>"}, esc.all()); diff != "" {
			t.Errorf("calls (-want +got):\n%s", diff)
		}
	})
}

func TestConcurrentSpawnAndStopOfAGroup(t *testing.T) {
	s := NewSystem(Options{})
	for range 20 {
		g := mustGroup(t, s, "g")
		errs := make(chan error)
		for range 4 {
			go func() {
				for {
					if _, err := Spawn(g, script[int]{}.spec("a")); err != nil {
						errs <- err
						return
					}
				}
			}()
		}
		s.Snapshot(1)
		if err := g.Stop(testContext(t)); err != nil {
			t.Fatal(err)
		}
		for range 4 {
			wantErr(t, "spawn", <-errs, ErrStopped)
		}
	}
	wantEqual(t, "Live", s.Stats().Kinds["a"].Live, 0)
	shutdown(t, s)
}

func spawnQuarantined(t *testing.T, p Parent, name string) Ref[int] {
	t.Helper()
	spec, _ := failingSpec(name, RestartPolicy{Intensity: NoRestart, OnExceed: Quarantine})
	return mustSpawn(t, p, spec)
}

func TestQuarantinedActorIsReportedAndTriedAgain(t *testing.T) {
	bubble(t, Options{}, func(t *testing.T, s *System) {
		var events journal[string]
		var healed atomic.Bool
		spec := script[int]{
			start: func(*Ctx[int]) error {
				events.add("start")
				if !healed.Load() {
					panic(errBoom)
				}
				return nil
			},
			stop: func(*Ctx[int], Reason) { events.add("stop") },
		}.spec("a")
		spec.Restart = RestartPolicy{Intensity: 1, OnExceed: Quarantine}
		spec.Fallback = func(ctx context.Context) {
			<-ctx.Done()
			time.Sleep(time.Millisecond)
			events.add("fallback")
		}
		ref := mustSpawn(t, s, spec)
		_, err := Ask(t.Context(), ref, func(Reply[int]) int { return 0 })
		wantErr(t, "queued ask", err, ErrQuarantined)
		wantErr(t, "offer", ref.Offer(1), ErrQuarantined)
		wantEqual(t, "state", s.Snapshot(1).Children[0].State, StateQuarantined)

		time.Sleep(QuarantineTime + time.Second)
		wantEqual(t, "problem", s.Problems()[0], newProblem(health.Critical, "the actor a %s: start: panic: planted", wasQuarantined))
		healed.Store(true)
		time.Sleep(Probation)
		mustOffer(t, ref, 1)
		wantEqual(t, "events", strings.Join(events.all(), " "), "start stop start stop fallback start stop fallback start")
		wantEqual(t, "level", s.Problems()[0].Level, health.Warning)
		time.Sleep(NoticeTime)
		wantEqual(t, "old problems", len(s.Problems()), 0)
	})
}

func TestFailedMessageHasOneOwner(t *testing.T) {
	bubble(t, Options{}, func(t *testing.T, s *System) {
		var lost journal[string]
		spec := script[string]{handle: func(c *Ctx[string], m string) error {
			if m == "passed on" {
				c.Go("owner", func(context.Context) string { return "result" })
			}
			panic(errBoom)
		}}.spec("a")
		spec.Lost = lost.add
		mustOffer(t, mustSpawn(t, s, spec), "passed on", "in hand")
		time.Sleep(time.Minute)
		wantEqual(t, "lost", strings.Join(lost.all(), ", "), "in hand")
	})
}

func TestWorkerPanickedSparesTheOtherWorkers(t *testing.T) {
	bubble(t, Options{}, func(t *testing.T, s *System) {
		var got journal[string]
		spec := script[string]{
			start: func(c *Ctx[string]) error {
				c.Go("good", func(context.Context) string { time.Sleep(time.Second); return "done" })
				c.Go("bad", func(context.Context) string { panic(errBoom) })
				return nil
			},
			handle: func(_ *Ctx[string], m string) error { got.add(m); return nil },
		}.spec("a")
		spec.WorkerPanicked = func(worker string) string { return worker }
		mustSpawn(t, s, spec)
		time.Sleep(time.Minute)
		wantEqual(t, "messages", strings.Join(got.all(), " "), "bad done")
		wantEqual(t, "problems", len(s.Problems()), 1)
	})
}
