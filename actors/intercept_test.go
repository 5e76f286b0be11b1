package actors

import (
	"testing"
	"testing/synctest"
	"time"

	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
)

// startWithIntercept starts a leader, creates an active intercept whose owner is
// attached to server a, and waits out the failover grace period.
func (s *fixture) startWithIntercept() (agent, client, icept string) {
	s.t.Helper()
	s.start()
	agent, client = s.addAgent("p", modern), s.addClient("c")
	s.attach("a", client, 1, 1)
	icept = s.addIntercept(client, "web", 0)
	s.review(agent, icept)
	s.keepAlive(agent)
	s.advance(20 * time.Second)
	s.wantIntercept(icept, dispActive, ownerPresent, "after setup")
	return agent, client, icept
}

// keepAlive sends an agent's heartbeats until the current leader stops.
func (s *fixture) keepAlive(agent string) {
	l := s.leader
	go func() {
		for {
			select {
			case <-l.ended:
				return
			case <-time.After(10 * time.Second):
				l.Touch(agent, time.Time{})
			}
		}
	}()
}

func TestInterceptFollowsItsOwner(t *testing.T) {
	withFixture(t, func(t *testing.T, s *fixture) {
		agent, client, icept := s.startWithIntercept()
		s.attach("a", client, 0, 1)
		s.advance(5*time.Second - 1)
		s.wantIntercept(icept, dispActive, ownerPresent, "within the grace")
		s.advance(1)
		s.wantIntercept(icept, dispActive, ownerAway, "5 s without a dial stream")
		s.advance(time.Hour)
		s.wantIntercept(icept, dispActive, ownerAway, "an hour later")
		s.attach("b", client, 1, 0)
		s.wantIntercept(icept, dispActive, ownerRearming, "owner back at another server")
		s.advance(time.Hour)
		s.wantIntercept(icept, dispActive, ownerRearming, "no agent has approved")
		s.review(agent, icept)
		synctest.Wait()
		s.wantIntercept(icept, dispActive, ownerPresent, "approved again")
		s.advance(time.Hour)
		if n := s.countProposed(isSet); n != 2 {
			t.Errorf("%d commands, want 2", n)
		}
	})
}

// A Telepresence client's watches are no proof that a node's agent can reach it.
func TestOwnerNeedsADialStream(t *testing.T) {
	withFixture(t, func(_ *testing.T, s *fixture) {
		s.start()
		arrival := arriveAgent("p", 8022)
		arrival.GetArriveAgent().GetInfo().Product = fsm.NodeAgentProduct
		agent, client := s.must(arrival).GetSession().GetId(), s.addClient("c")
		s.keepAlive(agent)
		s.attach("a", client, 1, 0)
		s.attach("b", DialStreamID(client, agent), 1, 0)
		icept := s.addIntercept(client, "web", 0)
		s.review(agent, icept)
		s.advance(time.Minute)
		s.wantIntercept(icept, dispActive, ownerPresent, "a dial stream in the pod")

		s.attach("b", DialStreamID(client, "agent:other"), 1, 0)
		s.attach("b", DialStreamID(client, agent), 0, 0)
		s.advance(5*time.Second - 1)
		s.wantIntercept(icept, dispActive, ownerPresent, "within the grace")
		s.advance(1)
		s.wantIntercept(icept, dispActive, ownerAway, "a dial stream only to another workload")
		s.attach("a", DialStreamID(client, ""), 1, 0)
		s.wantIntercept(icept, dispActive, ownerRearming, "a dial stream at a server")
	})
}

func TestWaitingInterceptOwnerReconnects(t *testing.T) {
	withFixture(t, func(_ *testing.T, s *fixture) {
		s.start()
		agent, client := s.addAgent("p", modern), s.addClient("c")
		s.keepAlive(agent)
		icept := s.addIntercept(client, "web", 0)
		s.advance(10*time.Second - 1)
		s.wantIntercept(icept, dispWaiting, ownerPresent, "within the failover grace period")
		s.advance(time.Second)
		s.wantIntercept(icept, dispWaiting, ownerAway, "no dial stream")
		s.attach("a", client, 1, 0)
		s.wantIntercept(icept, dispWaiting, ownerPresent, "dial stream")
		s.advance(time.Hour)
		s.wantIntercept(icept, dispWaiting, ownerPresent, "an hour without a review")
	})
}

func TestShortAbsencesChangeNothing(t *testing.T) {
	withFixture(t, func(t *testing.T, s *fixture) {
		_, client, icept := s.startWithIntercept()
		for range 50 {
			s.attach("a", client, 0, 0)
			s.advance(4900 * time.Millisecond)
			s.attach("a", client, 1, 0)
			s.advance(time.Millisecond)
		}
		s.wantIntercept(icept, dispActive, ownerPresent, "after 50 short absences")
		if n := s.countProposed(isSet); n != 0 {
			t.Errorf("%d commands, want none", n)
		}
	})
}

func TestOwnerMovesBetweenServersUnnoticed(t *testing.T) {
	withFixture(t, func(_ *testing.T, s *fixture) {
		_, client, icept := s.startWithIntercept()
		s.attach("b", client, 1, 0)
		s.leader.DropServer("a")
		s.advance(time.Minute)
		s.wantIntercept(icept, dispActive, ownerPresent, "the other server holds it")
		s.leader.DropServer("b")
		s.advance(2 * time.Second)
		s.leader.SetAttachments("b", "b-boot", true, []Attachment{{SessionID: client, DialStreams: 1}})
		s.advance(time.Minute)
		s.wantIntercept(icept, dispActive, ownerPresent, "its reports were interrupted for 2 s")
		s.leader.DropServer("b")
		s.advance(5 * time.Second)
		s.wantIntercept(icept, dispActive, ownerAway, "no server is left")
	})
}

func TestFailoverGracePeriod(t *testing.T) {
	withFixture(t, func(_ *testing.T, s *fixture) {
		_, client, icept := s.startWithIntercept()
		s.failover()
		s.advance(9900 * time.Millisecond)
		s.attach("a", client, 1, 1)
		s.advance(time.Minute)
		s.wantIntercept(icept, dispActive, ownerPresent, "reported in time")
		s.failover()
		s.advance(10*time.Second - 1)
		s.wantIntercept(icept, dispActive, ownerPresent, "not reported yet")
		s.advance(1)
		s.wantIntercept(icept, dispActive, ownerAway, "not reported within 10 s")
		s.failover()
		s.advance(time.Second)
		s.attach("a", client, 1, 1)
		s.wantIntercept(icept, dispActive, ownerRearming, "owner reconnected")
	})
}

func TestAgentChangesWhileOwnerIsAway(t *testing.T) {
	withFixture(t, func(_ *testing.T, s *fixture) {
		agent, client, icept := s.startWithIntercept()
		s.attach("a", client, 0, 0)
		s.advance(6 * time.Second)
		s.depart(agent)
		s.advance(time.Second)
		s.wantIntercept(icept, dispNoAgent, ownerAway, "no agent, no owner")
		s.attach("a", client, 1, 0)
		s.wantIntercept(icept, dispNoAgent, ownerPresent, "owner back without an agent")
		s.attach("a", client, 0, 0)
		s.advance(time.Minute)
		s.wantIntercept(icept, dispNoAgent, ownerPresent, "owner lost without an agent")
		s.addAgent("q", modern)
		s.advance(0)
		s.wantIntercept(icept, dispWaiting, ownerAway, "agent arrived after the owner left")
	})
}

func TestLeaseEnds(t *testing.T) {
	withFixture(t, func(t *testing.T, s *fixture) {
		s.start()
		agent, client := s.addAgent("p", modern), s.addClient("c")
		s.keepAlive(agent)
		s.attach("a", client, 1, 0)
		leased := s.addIntercept(client, "leased", 2*time.Hour)
		forever := s.addIntercept(client, "forever", 0)
		s.advance(time.Hour)
		s.failover() // the new leader reads the lease from the row
		s.keepAlive(agent)
		s.attach("a", client, 1, 0)
		s.advance(time.Hour - time.Second)
		s.wantIntercept(leased, dispWaiting, ownerPresent, "before the lease expires")
		s.advance(time.Second)
		if _, ok := s.m.Root().Intercept(leased); ok {
			t.Error("intercept exists after its lease expired")
		}
		s.wantIntercept(forever, dispWaiting, ownerPresent, "without a lease")
		if got := s.leader.Stats(); got.Intercepts != 1 {
			t.Errorf("%d intercept actors, want 1", got.Intercepts)
		}
	})
}

func TestInterceptRetriesUnknownOutcome(t *testing.T) {
	for _, tc := range []struct {
		name  string
		fault fault
		fails int
		sent  int
	}{
		{"not applied", lost, 1, 2},
		{"repeatedly not applied", lost, 8, 9},
		{"applied", lostResponse, 1, 1},
		{"timeout", hang, 1, 2},
	} {
		t.Run(tc.name, func(t *testing.T) {
			withFixture(t, func(t *testing.T, s *fixture) {
				_, client, icept := s.startWithIntercept()
				fails := tc.fails
				s.withLock(func() {
					s.onPropose = func(c *commandv1.Command) fault {
						if !isSet(c) {
							return none
						}
						if fails == 0 {
							return none
						}
						fails--
						return tc.fault
					}
				})
				s.attach("a", client, 0, 0)
				s.advance(time.Minute)
				s.wantIntercept(icept, dispActive, ownerAway, "after retries")
				if n := s.countProposed(isSet); n != tc.sent {
					t.Errorf("%d commands, want %d", n, tc.sent)
				}
			})
		})
	}
}

func TestRowChangesDuringProposal(t *testing.T) {
	withFixture(t, func(t *testing.T, s *fixture) {
		agent, client, icept := s.startWithIntercept()
		first := true
		s.withLock(func() {
			s.onPropose = func(_ *commandv1.Command) fault {
				if first {
					first = false
					s.applyLocked([]*commandv1.Command{arriveAgent("p", 9999)}) // an agent restart changes the row
				}
				return none
			}
		})
		s.attach("a", client, 0, 0)
		s.advance(5 * time.Second)
		s.wantIntercept(icept, dispWaiting, ownerAway, "after the immediate retry")
		if got := s.leader.Stats(); got.Rejected != 1 {
			t.Errorf("rejected proposals = %d, want 1", got.Rejected)
		}
		_ = agent
	})
}

func TestRemovedInterceptLeavesNoActor(t *testing.T) {
	withFixture(t, func(t *testing.T, s *fixture) {
		_, client, icept := s.startWithIntercept()
		s.must(&commandv1.Command{Op: &commandv1.Command_RemoveIntercept{
			RemoveIntercept: &commandv1.RemoveIntercept{SessionId: client, Name: "web"},
		}})
		synctest.Wait()
		if got := s.leader.Stats().Intercepts; got != 0 {
			t.Errorf("%d intercept actors, want none", got)
		}
		if again := s.addIntercept(client, "web", 0); again != icept {
			t.Fatalf("intercept ID = %s, want %s", again, icept)
		}
		s.attach("a", client, 0, 0)
		s.advance(5 * time.Second)
		s.wantIntercept(icept, dispWaiting, ownerAway, "the actor of the new row")
		s.depart(client)
		s.attach("a", client, 0, 0)
		synctest.Wait()
		if got := s.leader.Stats(); got.Intercepts != 0 || got.Clients != 0 || got.AttachedSessions != 0 {
			t.Errorf("left over: %+v", got)
		}
	})
}

func TestManyInterceptsOfOneOwner(t *testing.T) {
	const n = 300
	withFixture(t, func(t *testing.T, s *fixture) {
		s.start()
		agent, client := s.addAgent("p", modern), s.addClient("c")
		s.keepAlive(agent)
		s.attach("a", client, 1, 0)
		var cmds []*commandv1.Command
		for i := range n {
			cmds = append(cmds, createIntercept(client, sessionName(i), 0))
		}
		s.apply(cmds...)
		synctest.Wait()
		if got := s.leader.Stats().Intercepts; got != n {
			t.Fatalf("%d actors, want %d", got, n)
		}
		s.advance(20 * time.Second)
		s.leader.DropServer("a")
		s.advance(5 * time.Second)
		s.wantAll(n, dispWaiting, ownerAway)
		s.attach("a", client, 1, 0)
		s.wantAll(n, dispWaiting, ownerPresent)
	})
}

// wantAll checks that exactly n intercepts exist, all in the given state.
func (w *fakeReplicator) wantAll(n int, d commandv1.Disposition, o commandv1.OwnerState) {
	w.t.Helper()
	got := 0
	for row := range w.m.Root().Intercepts {
		got++
		if row.Disposition != d || row.OwnerState != o {
			w.t.Fatalf("intercept %s is %v, owner %v; want %v, %v", row.Id, row.Disposition, row.OwnerState, d, o)
		}
	}
	if got != n {
		w.t.Fatalf("%d intercepts, want %d", got, n)
	}
}

// An intercept that is deleted and recreated in one entry gets a new grace period.
func TestInterceptReplacedInOneStep(t *testing.T) {
	withFixture(t, func(t *testing.T, s *fixture) {
		_, client, icept := s.startWithIntercept()
		s.attach("a", client, 0, 0)
		s.advance(time.Minute)
		s.wantIntercept(icept, dispActive, ownerAway, "the first one")
		s.apply(&commandv1.Command{Op: &commandv1.Command_RemoveIntercept{
			RemoveIntercept: &commandv1.RemoveIntercept{SessionId: client, Name: "web"},
		}}, createIntercept(client, "web", 0))
		s.advance(5*time.Second - 1)
		s.wantIntercept(icept, dispWaiting, ownerPresent, "the second one, within its grace")
		s.advance(1)
		s.wantIntercept(icept, dispWaiting, ownerAway, "after the grace period")
		if got := s.leader.Stats().Intercepts; got != 1 {
			t.Errorf("%d intercept actors, want 1", got)
		}
	})
}
