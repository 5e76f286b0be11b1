package actors

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"trivet/fsm"
	"trivet/internal/actor"
	commandv1 "trivet/proto/trivet/command/v1"
)

// slack covers the tick and the batching delay by which an expiry may be late.
const slack = 2 * time.Second

// useSlowTick makes simulating a day cheaper.
func useSlowTick(s *fixture) {
	s.limits.Tick = time.Minute
	s.limits.PauseGap = 5 * time.Minute
}

func TestSessionsExpireAfterTheirPeriodAndNotBefore(t *testing.T) {
	for _, tc := range []struct {
		name   string
		arrive func(*fakeReplicator) string
		period time.Duration
	}{
		{"agent", func(w *fakeReplicator) string { return w.addAgent("p", modern) }, 70 * time.Second},
		{"legacy agent", func(w *fakeReplicator) string { return w.addAgent("p", legacy) }, 15 * time.Second},
		{"client", func(w *fakeReplicator) string { return w.addClient("c") }, 24 * time.Hour},
	} {
		run := func(suffix string, f func(t *testing.T, s *fixture, slack time.Duration)) {
			t.Run(tc.name+suffix, func(t *testing.T) {
				withFixture(t, func(t *testing.T, s *fixture) {
					if tc.period > time.Hour {
						useSlowTick(s)
					}
					f(t, s, 2*s.limits.Tick)
				})
			})
		}
		run("/inherited", func(_ *testing.T, s *fixture, slack time.Duration) {
			id := tc.arrive(s.fakeReplicator)
			s.start()
			s.advance(tc.period)
			s.wantSession(id, true, "at the deadline")
			s.advance(slack)
			s.wantSession(id, false, "after the deadline")
		})
		run("/new", func(_ *testing.T, s *fixture, slack time.Duration) {
			s.start()
			s.advance(300 * time.Millisecond)
			id := tc.arrive(s.fakeReplicator)
			s.advance(tc.period)
			s.wantSession(id, true, "at the deadline")
			s.advance(slack)
			s.wantSession(id, false, "after the deadline")
		})
		run("/with heartbeats", func(t *testing.T, s *fixture, slack time.Duration) {
			id := tc.arrive(s.fakeReplicator)
			s.start()
			for range 5 {
				s.advance(tc.period)
				if !s.leader.Touch(id, time.Time{}) {
					t.Fatal("Touch() at the deadline = false, want true")
				}
			}
			s.advance(tc.period)
			s.wantSession(id, true, "a period after the last Remain")
			s.advance(slack)
			s.wantSession(id, false, "later")
			if s.leader.Touch(id, time.Time{}) {
				t.Error("Touch() after expiry = true, want false")
			}
		})
	}
}

func TestSetGenerationShortensPeriod(t *testing.T) {
	withFixture(t, func(_ *testing.T, s *fixture) {
		s.start()
		id := s.addAgent("p", modern)
		s.advance(30 * time.Second)
		s.must(&commandv1.Command{Op: &commandv1.Command_SetGeneration{
			SetGeneration: &commandv1.SetGeneration{SessionId: id, Generation: legacy},
		}})
		s.advance(15 * time.Second)
		s.wantSession(id, true, "15 s after SetGeneration")
		s.advance(slack)
		s.wantSession(id, false, "later")
	})
}

func TestClientLastActivity(t *testing.T) {
	withFixture(t, func(_ *testing.T, s *fixture) {
		s.advance(time.Second)
		idle, skewed := s.addClient("idle"), s.addClient("skewed")
		useSlowTick(s)
		slack := 2 * s.limits.Tick
		s.start()
		s.advance(10 * time.Hour)
		s.leader.Touch(idle, time.Now().Add(-4*time.Hour))
		s.leader.Touch(skewed, time.Now().Add(-1000*time.Hour)) // a skewed clock
		s.advance(20 * time.Hour)
		s.wantSession(idle, true, "24 h after the last activity")
		s.advance(slack)
		s.wantSession(idle, false, "later")
		s.advance(4*time.Hour - slack)
		s.wantSession(skewed, true, "24 h after the Remain")
		s.advance(slack)
		s.wantSession(skewed, false, "later")
	})
}

func TestFailoverRestartsExpiryPeriod(t *testing.T) {
	withFixture(t, func(_ *testing.T, s *fixture) {
		ids := []string{s.addAgent("new", modern), s.addAgent("old", legacy), s.addClient("c")}
		s.start()
		for range 20 {
			s.advance(14 * time.Second) // less than the shortest period
			s.failover()
		}
		for _, id := range ids {
			s.wantSession(id, true, "280 s without a Remain, through 20 leaders")
		}
		s.advance(15 * time.Second)
		s.wantSession(ids[1], true, "at the legacy agent's deadline")
		s.advance(slack)
		s.wantSession(ids[1], false, "after the deadline")
		s.advance(55*time.Second - slack)
		s.wantSession(ids[0], true, "at the modern agent's deadline")
		s.advance(slack)
		s.wantSession(ids[0], false, "after the deadline")
		s.wantSession(ids[2], true, "within the client's period")
	})
}

func TestEndedStreamsShortenExpiry(t *testing.T) {
	for _, tc := range []struct {
		name string
		then func(s *fixture, id string) // 10 s after the end
		ends bool                        // 17 s after the end
	}{
		{"stays away", func(*fixture, string) {}, true},
		{"reconnects", func(s *fixture, id string) { s.attach("b", id, 0, 1) }, false},
		{"arrives again", func(s *fixture, _ string) { s.must(arriveAgent("p", 9000)) }, false},
		{"sends Remain", func(s *fixture, id string) { s.leader.Touch(id, time.Time{}) }, false},
		{"server dies", func(s *fixture, _ string) { s.leader.DropServer("a") }, true},
	} {
		t.Run(tc.name, func(t *testing.T) {
			withFixture(t, func(_ *testing.T, s *fixture) {
				s.start()
				id := s.addAgent("p", modern)
				s.attach("a", id, 1, 3)
				s.advance(5 * time.Second)
				s.endedByPeer("a", id)
				s.advance(10 * time.Second)
				tc.then(s, id)
				s.advance(5 * time.Second)
				s.wantSession(id, true, "15 s after the end")
				s.advance(slack)
				s.wantSession(id, !tc.ends, "17 s after the end")
			})
		})
	}
}

func TestServerFailureKeepsDeadlines(t *testing.T) {
	for _, tc := range []struct {
		name string
		lose func(s *fixture, id string)
	}{
		{"the server dies", func(s *fixture, _ string) { s.leader.DropServer("a") }},
		{"the server starts again", func(s *fixture, _ string) { s.leader.SetAttachments("a", "next-boot", true, nil) }},
		{"the server closes the streams", func(s *fixture, id string) { s.attach("a", id, 0, 0) }},
		{"the server omits the session", func(s *fixture, _ string) { s.leader.SetAttachments("a", "a-boot", true, nil) }},
		{"ended on one server, then the other dies", func(s *fixture, id string) {
			s.attach("b", id, 0, 1)
			s.endedByPeer("a", id)
			s.leader.DropServer("b")
		}},
		{"end reported after the server was dropped", func(s *fixture, id string) {
			s.leader.DropServer("a")
			s.leader.SetAttachments("a", "a-boot", true, []Attachment{{SessionID: id, EndedByPeer: true}})
		}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			withFixture(t, func(_ *testing.T, s *fixture) {
				s.start()
				id := s.addAgent("p", modern)
				s.attach("a", id, 1, 3)
				tc.lose(s, id)
				s.advance(70 * time.Second)
				s.wantSession(id, true, "at the deadline")
				s.advance(slack)
				s.wantSession(id, false, "after the deadline")
			})
		})
	}
}

func TestEndAfterAFailoverLeavesTheFullPeriod(t *testing.T) {
	withFixture(t, func(_ *testing.T, s *fixture) {
		id := s.addAgent("p", modern)
		s.start()
		s.attach("a", id, 0, 1)
		s.endedByPeer("a", id)
		s.advance(70 * time.Second)
		s.wantSession(id, true, "a full period after the failover")
		s.advance(slack)
		s.wantSession(id, false, "later")
	})
}

func TestNothingExpiresWithoutAQuorum(t *testing.T) {
	withFixture(t, func(t *testing.T, s *fixture) {
		id := s.addAgent("p", modern)
		s.onConfirm = func() error { return errors.New("no quorum") }
		s.start()
		s.advance(10 * time.Minute)
		s.wantSession(id, true, "without a quorum")
		if n := s.countProposed(isExpire); n != 0 {
			t.Errorf("%d expiries proposed", n)
		}
		s.withLock(func() { s.onConfirm = nil })
		s.advance(10 * time.Second)
		s.wantSession(id, false, "with a quorum again")
	})
}

func TestHeartbeatDuringConfirmationCancelsExpiry(t *testing.T) {
	withFixture(t, func(t *testing.T, s *fixture) {
		id := s.addAgent("p", modern)
		s.start()
		leader := s.leader
		s.withLock(func() {
			s.onConfirm = func() error {
				leader.Touch(id, time.Time{})
				return nil
			}
		})
		s.advance(75 * time.Second)
		s.wantSession(id, true, "after a heartbeat during the confirmation")
		if n := s.countProposed(isExpire); n != 0 {
			t.Errorf("%d expiries proposed", n)
		}
		if got := s.leader.Stats().ExpiriesDropped; got != 1 {
			t.Errorf("%d expiries dropped, want 1", got)
		}
		s.withLock(func() { s.onConfirm = nil })
		s.advance(70 * time.Second)
		s.wantSession(id, false, "after the heartbeats stopped")
	})
}

func TestExpiryWithUnknownOutcomeIsTriedAgain(t *testing.T) {
	for _, tc := range []struct {
		name  string
		fault fault
		sent  int
	}{
		{"not applied", lost, 2},
		{"applied", lostResponse, 1},
		{"timeout", hang, 2},
	} {
		t.Run(tc.name, func(t *testing.T) {
			withFixture(t, func(t *testing.T, s *fixture) {
				id := s.addAgent("p", modern)
				first := true
				s.onPropose = func(*commandv1.Command) fault {
					if !first {
						return none
					}
					first = false
					return tc.fault
				}
				s.start()
				s.advance(90 * time.Second)
				s.wantSession(id, false, "after retries")
				if n := s.countProposed(isExpire); n != tc.sent {
					t.Errorf("%d expiries proposed, want %d", n, tc.sent)
				}
				if got := s.leader.Stats(); got.AgentActors != 0 || got.Agents != 0 {
					t.Errorf("%d agent actors, %d agents left", got.AgentActors, got.Agents)
				}
			})
		})
	}
}

func TestMassExpiryIsBatched(t *testing.T) {
	const n = 24*maxExpiries + 100
	withFixture(t, func(t *testing.T, s *fixture) {
		var cmds []*commandv1.Command
		for i := range n {
			cmds = append(cmds, arriveAgent(sessionName(i), 1))
		}
		s.apply(cmds...)
		s.start()
		s.advance(70 * time.Second)
		if got := s.m.Root().Len(fsm.TableSessions); got != n {
			t.Fatalf("%d sessions at the deadline, want %d", got, n)
		}
		s.advance(20 * time.Second)
		if got := s.m.Root().Len(fsm.TableSessions); got != 0 {
			t.Fatalf("%d sessions left", got)
		}
		stats := s.leader.Stats()
		if stats.Agents != 0 || stats.AgentActors != 0 {
			t.Errorf("agents %d, agent actors %d", stats.Agents, stats.AgentActors)
		}
		if got, least := s.countProposed(isExpire), n/maxExpiries; got > 2*least {
			t.Errorf("%d commands for %d sessions", got, n)
		}
	})
}

func TestPauseOfTheLeaderMovesAllDeadlines(t *testing.T) {
	withFixture(t, func(t *testing.T, s *fixture) {
		agent, client := s.addAgent("p", modern), s.addClient("c")
		s.start()
		s.attach("a", client, 1, 0)
		icept := s.addIntercept(client, "web", 0)
		s.advance(60 * time.Second)
		s.review(agent, icept)
		s.attach("a", client, 0, 0)
		s.advance(4 * time.Second)
		s.leader.clock.skip(time.Hour)
		if n := s.leader.clock.now(); n >= at(65) {
			t.Errorf("leader time advanced to %v during the pause", n)
		}
		s.advance(1500 * time.Millisecond)
		s.wantSession(agent, true, "right after the pause")
		s.wantIntercept(icept, dispActive, ownerPresent, "right after the pause")
		s.advance(1500 * time.Millisecond)
		s.wantSession(agent, true, "67 s without a Remain, the pause not counted")
		s.wantIntercept(icept, dispActive, ownerAway, "7 s without its owner")
		s.advance(10 * time.Second)
		s.wantSession(agent, false, "77 s without a Remain")
	})
}

func TestTouchBeforeTheSessionWasLoadedCounts(t *testing.T) {
	withFixture(t, func(t *testing.T, s *fixture) {
		id := s.addAgent("p", modern)
		s.start()
		// As if the projector had not loaded it yet.
		s.leader.sessions.eachShard(func(sh *sessionShard) { delete(sh.rows, id) })
		s.advance(5 * time.Second)
		if !s.leader.Touch(id, time.Time{}) {
			t.Fatal("Touch(unloaded session) = false, want true")
		}
		s.advance(70 * time.Second)
		s.wantSession(id, true, "a period after the Remain")
		if s.leader.Touch("nobody", time.Time{}) {
			t.Error("Touch(unknown session) = true, want false")
		}
	})
}

func TestSessionIDReuse(t *testing.T) {
	withFixture(t, func(_ *testing.T, s *fixture) {
		id := s.addAgent("p", modern)
		s.start()
		s.advance(60 * time.Second)
		s.depart(id)
		s.addAgent("p", modern)
		synctest.Wait()
		s.advance(70 * time.Second)
		s.wantSession(id, true, "a period after it came back")
		s.advance(slack)
		s.wantSession(id, false, "later")
	})
}

// A session that is deleted and recreated in one entry is not inherited.
func TestSessionReplacedInOneStep(t *testing.T) {
	withFixture(t, func(t *testing.T, s *fixture) {
		id := s.addAgent("p", modern)
		s.start()
		s.advance(time.Second)
		s.apply(&commandv1.Command{Op: &commandv1.Command_Depart{Depart: &commandv1.Depart{SessionId: id}}},
			arriveAgent("p", 9000))
		s.attach("a", id, 0, 1)
		s.endedByPeer("a", id)
		s.advance(15 * time.Second)
		s.wantSession(id, true, "15 s after its end")
		s.advance(slack)
		s.wantSession(id, false, "after the shortened deadline")
		if got := s.leader.Stats().Agents; got != 0 {
			t.Errorf("%d agents left", got)
		}
	})
}

// actorStates returns the state of each actor in one of the leader's groups.
func (s *fixture) actorStates(group string) map[string]actor.State {
	synctest.Wait()
	states := make(map[string]actor.State)
	for _, g := range s.sys.Snapshot(100).Children[0].Children {
		for _, a := range g.Children {
			if g.Name == group {
				states[a.Name] = a.State
			}
		}
	}
	return states
}

func TestAgentHasAnActorForItsWholeLife(t *testing.T) {
	withFixture(t, func(t *testing.T, s *fixture) {
		check := func(when string, want map[string]actor.State) {
			t.Helper()
			if diff := cmp.Diff(want, s.actorStates("agents")); diff != "" {
				t.Errorf("actors %s (-want +got):\n%s", when, diff)
			}
		}
		inherited := s.addAgent("inherited", modern)
		s.addClient("c")
		s.start()
		silent := s.addAgent("silent", legacy)
		check("on arrival", map[string]actor.State{inherited: actor.StateRunning, silent: actor.StateRunning})

		s.withLock(func() { s.onConfirm = func() error { return errors.New("no quorum") } })
		s.advance(20 * time.Second)
		check("past one deadline", map[string]actor.State{inherited: actor.StateRunning, silent: stateExpiring})

		s.leader.Touch(silent, time.Time{})
		s.advance(s.limits.RetryMax)
		check("after a late heartbeat", map[string]actor.State{inherited: actor.StateRunning, silent: actor.StateRunning})

		s.depart(inherited)
		s.failover()
		check("after a departure and a failover", map[string]actor.State{silent: actor.StateRunning})
	})
}

func TestRestartOfAnAgentsActorKeepsItsDeadline(t *testing.T) {
	withFixture(t, func(t *testing.T, s *fixture) {
		id := s.addAgent("p", modern)
		s.start()
		s.advance(30 * time.Second)
		s.leader.Touch(id, time.Time{})
		s.withLock(func() {
			s.onRoot = func(string) {
				s.onRoot = nil
				panic("planted once")
			}
		})
		s.advance(70 * time.Second)
		if got := s.sys.Stats().Kinds["agent"].Restarts; got != 1 {
			t.Errorf("%d restarts, want 1", got)
		}
		s.wantSession(id, true, "a period after the Remain")
		s.advance(slack)
		s.wantSession(id, false, "later")
	})
}

// Deadlines that differ by milliseconds must still share a command.
func TestStaggeredExpiriesAreBatched(t *testing.T) {
	withFixture(t, func(t *testing.T, s *fixture) {
		s.start()
		for i := range 200 {
			s.addAgent(sessionName(i), modern)
			s.advance(10 * time.Millisecond)
		}
		s.advance(70*time.Second + slack)
		if left, commands := s.m.Root().Len(fsm.TableSessions), s.countProposed(isExpire); left != 0 || commands > 3 {
			t.Errorf("%d sessions left after %d commands, want 0 after at most one per tick", left, commands)
		}
	})
}

func TestClientExpiryIsBatchedAndRetried(t *testing.T) {
	const n = 2*maxExpiries + 1
	withFixture(t, func(t *testing.T, s *fixture) {
		for i := range n {
			s.addClient(sessionName(i))
		}
		s.onPropose = func(c *commandv1.Command) fault {
			if !isExpire(c) {
				return none
			}
			s.onPropose = nil
			return lost
		}
		useSlowTick(s)
		s.start()
		s.advance(s.limits.ClientPeriod + 2*s.limits.Tick)
		if left, commands := s.m.Root().Len(fsm.TableSessions), s.countProposed(isExpire); left != 0 || commands != 4 {
			t.Errorf("%d sessions left after %d commands, want 0 after 4", left, commands)
		}
	})
}
