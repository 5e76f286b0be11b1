package actors

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"trivet/fsm"
	"trivet/internal/actor"
	"trivet/internal/health"
	commandv1 "trivet/proto/trivet/command/v1"
)

func TestStartLeaderErrors(t *testing.T) {
	sys := actor.NewSystem(actor.Options{})
	defer func() {
		if err := sys.Shutdown(context.Background()); err != nil {
			t.Error(err)
		}
	}()
	w := newFakeReplicator(t, fsm.Options{})
	canceled, cancel := context.WithCancel(context.Background())
	cancel()
	for _, tc := range []struct {
		name string
		ctx  context.Context
		cfg  Config
		want string
	}{
		{"no term", context.Background(), Config{Replicator: w}, "Term and Replicator are required"},
		{"no replicator", context.Background(), Config{Term: 1}, "Term and Replicator are required"},
		{"canceled", canceled, Config{Term: 1, Replicator: w}, "context canceled"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			_, err := StartLeader(tc.ctx, sys, tc.cfg)
			if err == nil || !strings.Contains(err.Error(), tc.want) {
				t.Errorf("error %v, want one with %q", err, tc.want)
			}
		})
	}
}

func TestReadyWaitsForRowActors(t *testing.T) {
	withFixture(t, func(t *testing.T, s *fixture) {
		var cmds []*commandv1.Command
		for i := range 5000 {
			cmds = append(cmds, arriveAgent(sessionName(i), 1))
		}
		cmds = append(cmds, arriveClient("c"))
		for i := range 200 {
			cmds = append(cmds, createIntercept("c", sessionName(i), 0))
		}
		s.apply(cmds...)
		l, err := StartLeader(context.Background(), s.sys, Config{Term: s.term, Replicator: s.fakeReplicator})
		if err != nil {
			t.Fatal(err)
		}
		s.leader = l
		<-l.Ready()
		synctest.Wait() // the last ones spawned have yet to start
		got := l.Stats()
		if got.Agents != 5000 || got.AgentActors != 5000 || got.Clients != 1 || got.Intercepts != 200 {
			t.Errorf("ready with %d agents, %d agent actors, %d clients, %d intercepts", got.Agents, got.AgentActors, got.Clients, got.Intercepts)
		}
	})
}

func TestStaleTermStopsTheTree(t *testing.T) {
	withFixture(t, func(t *testing.T, s *fixture) {
		_, client, icept := s.startWithIntercept()
		s.withLock(func() { s.term++ }) // another server leads
		s.attach("a", client, 0, 0)
		s.advance(5 * time.Second)
		select {
		case <-s.leader.ended:
		default:
			t.Error("tree is still running after its term ended")
		}
		s.advance(time.Hour)
		s.wantIntercept(icept, dispActive, ownerPresent, "untouched")
		if n := s.countProposed(func(*commandv1.Command) bool { return true }); n != 1 {
			t.Errorf("proposed commands = %d, want 1", n)
		}
		select {
		case err := <-s.escalated:
			t.Errorf("escalated: %v", err)
		default:
		}
	})
}

func TestStopCancelsProposals(t *testing.T) {
	withFixture(t, func(t *testing.T, s *fixture) {
		_, client, _ := s.startWithIntercept()
		idle := s.addAgent("idle", legacy)
		s.withLock(func() { s.onPropose = func(*commandv1.Command) fault { return hang } })
		s.attach("a", client, 0, 0)
		s.advance(17 * time.Second)
		s.wantSession(idle, true, "while the expiry hangs")
		start := time.Now()
		s.stop()
		if took := time.Since(start); took > time.Second {
			t.Errorf("stop took %v", took)
		}
		stats := s.sys.Stats()
		for _, kind := range []string{"leader", "projector", "janitor", "intercept", "agent"} {
			if n := stats.Kinds[kind].Live; n != 0 {
				t.Errorf("%d actors of kind %s left", n, kind)
			}
		}
	})
}

func TestStopEndsWithItsContext(t *testing.T) {
	withFixture(t, func(t *testing.T, s *fixture) {
		s.start()
		release := make(chan struct{})
		s.withLock(func() {
			s.onConfirm = func() error { <-release; return nil } // ignores its context
		})
		s.addAgent("p", legacy)
		s.advance(17 * time.Second)
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		if err := s.leader.Stop(ctx); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("stop: %v, want its context's error", err)
		}
		close(release)
	})
}

// A row that crashes its actor must not affect other rows.
func TestPoisonedRowIsQuarantinedAlone(t *testing.T) {
	withFixture(t, func(t *testing.T, s *fixture) {
		agent, client, icept := s.startWithIntercept()
		bad := s.addIntercept(client, "bad", 0)
		s.review(agent, bad)
		poisoned := true
		s.withLock(func() {
			s.onPropose = func(c *commandv1.Command) fault {
				if poisoned && c.GetSetIntercept().GetId() == bad {
					defer s.mu.Unlock() // the panic leaves Propose's lock held
					panic("planted poisoned row")
				}
				return none
			}
		})
		s.attach("a", client, 0, 0)
		s.advance(5 * time.Second)
		s.wantIntercept(icept, dispActive, ownerAway, "the healthy row")
		s.advance(20 * time.Second)
		s.wantIntercept(bad, dispActive, ownerPresent, "the poisoned row")
		if got := s.leader.Stats().Intercepts; got != 1 || s.sys.Problems()[0].Level != health.Critical {
			t.Fatalf("%d running actors and the problems %v; want one of each", got, s.sys.Problems())
		}
		s.withLock(func() { poisoned = false })
		s.advance(actor.QuarantineTime)
		s.wantIntercept(bad, dispActive, ownerAway, "after the quarantine")
		if got := s.leader.Stats().Intercepts; got != 2 {
			t.Errorf("%d running actors, want 2", got)
		}
	})
}

func TestTooManyPoisonedRowsEscalate(t *testing.T) {
	withFixture(t, func(t *testing.T, s *fixture) {
		s.start()
		agent, client := s.addAgent("p", modern), s.addClient("c")
		s.keepAlive(agent)
		for i := range 25 {
			s.addIntercept(client, sessionName(i), 0)
		}
		s.withLock(func() {
			s.onPropose = func(*commandv1.Command) fault {
				defer s.mu.Unlock()
				panic("planted poisoned row")
			}
		})
		s.advance(time.Minute)
		select {
		case err := <-s.escalated:
			if !strings.Contains(err.Error(), "poisoned row") {
				t.Errorf("escalated %v", err)
			}
		default:
			t.Fatal("OnEscalate was not called")
		}
		select {
		case <-s.leader.ended:
		default:
			t.Error("tree is still running")
		}
	})
}

func TestJanitorThatKeepsFailingEscalates(t *testing.T) {
	withFixture(t, func(t *testing.T, s *fixture) {
		s.start()
		s.withLock(func() {
			s.onConfirm = func() error { panic("planted injected failure") }
		})
		for i := range 10 {
			s.addAgent(sessionName(i), legacy)
			s.advance(3 * time.Second)
		}
		s.advance(30 * time.Second)
		select {
		case err := <-s.escalated:
			if !strings.Contains(err.Error(), "janitor") {
				t.Errorf("escalated %v", err)
			}
		default:
			t.Fatal("OnEscalate was not called")
		}
	})
}

// The session actor must retry an expiry that was lost when the janitor crashed.
func TestJanitorRestart(t *testing.T) {
	withFixture(t, func(t *testing.T, s *fixture) {
		s.start()
		id := s.addAgent("p", legacy)
		first := true
		s.withLock(func() {
			s.onConfirm = func() error {
				if first {
					first = false
					panic("planted once")
				}
				return nil
			}
		})
		s.advance(2 * time.Minute)
		s.wantSession(id, false, "after the retry")
		if got := s.leader.Stats().AgentActors; got != 0 {
			t.Errorf("%d agent actors left", got)
		}
	})
}

// A restarted projector must not spawn duplicate actors.
func TestProjectorRestart(t *testing.T) {
	withFixture(t, func(t *testing.T, s *fixture) {
		_, client, icept := s.startWithIntercept()
		s.withLock(func() {
			s.onRoot = func(stack string) {
				if strings.Contains(stack, "(*projector).processQueues") {
					s.onRoot = nil
					panic("planted once")
				}
			}
		})
		other := s.addIntercept(client, "other", 0)
		s.advance(2 * time.Second)
		if got := s.sys.Stats().Kinds["projector"].Restarts; got != 1 {
			t.Fatalf("%d restarts of the projector, want 1", got)
		}
		if got := s.leader.Stats().Intercepts; got != 2 {
			t.Errorf("%d intercept actors, want 2", got)
		}
		s.attach("a", client, 0, 0)
		s.advance(5 * time.Second)
		s.wantIntercept(icept, dispActive, ownerAway, "known before the crash")
		s.wantIntercept(other, dispWaiting, ownerAway, "created during the crash")
	})
}

func TestProjectorCatchesUpAfterAnOverrun(t *testing.T) {
	withFixtureOptions(t, fsm.Options{RingSize: 16}, func(t *testing.T, s *fixture) {
		s.start()
		client := s.addClient("c")
		gone := s.addClient("gone")
		agent := s.addAgent("p", modern)
		s.keepAlive(agent)
		s.attach("a", client, 1, 0)
		old := s.addIntercept(client, "old", 0)
		synctest.Wait()
		cmds := []*commandv1.Command{
			{Op: &commandv1.Command_Depart{Depart: &commandv1.Depart{SessionId: gone}}},
			{Op: &commandv1.Command_RemoveIntercept{
				RemoveIntercept: &commandv1.RemoveIntercept{SessionId: client, Name: "old"},
			}},
		}
		for i := range 100 {
			cmds = append(cmds, createIntercept(client, sessionName(i), 0))
		}
		s.apply(cmds...)
		synctest.Wait()
		got := s.leader.Stats()
		if got.Resyncs == 0 {
			t.Error("the event ring did not overflow")
		}
		if got.Intercepts != 100 || got.Clients != 1 {
			t.Errorf("%d intercept actors, %d clients; want 100, 1", got.Intercepts, got.Clients)
		}
		if _, ok := s.m.Root().Intercept(old); ok {
			t.Error("removed intercept still exists")
		}
		s.advance(20 * time.Second)
		s.leader.DropServer("a")
		s.advance(5 * time.Second)
		s.wantAll(100, dispWaiting, ownerAway)
	})
}

func TestSessionQuarantine(t *testing.T) {
	withFixture(t, func(t *testing.T, s *fixture) {
		s.start()
		s.withLock(func() {
			s.onRoot = func(stack string) {
				if strings.Contains(stack, "(*rowActor).reconcile") {
					panic("planted poisoned row")
				}
			}
		})
		id := s.addAgent("p", legacy)
		s.advance(40 * time.Second)
		if got := s.sys.Stats().Kinds["agent"]; got.Quarantined == 0 {
			t.Fatalf("stats = %+v, want a quarantine", got)
		}
		s.withLock(func() { s.onRoot = nil })
		s.wantSession(id, true, "in quarantine")
		s.advance(actor.Probation)
		s.wantSession(id, false, "after the quarantine")
	})
}
