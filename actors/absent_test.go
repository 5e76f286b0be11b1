package actors

import (
	"testing"
	"time"

	commandv1 "trivet/proto/trivet/command/v1"
)

func (s *fixture) wantAbsent(id string, want bool, when string) {
	s.t.Helper()
	if row, ok := s.m.Root().Session(id); !ok || row.GetAbsent() != want {
		s.t.Fatalf("%s: session %s exists = %t, absent = %t; want absent = %t", when, id, ok, row.GetAbsent(), want)
	}
}

func isPresence(c *commandv1.Command) bool { return c.GetSetSessionPresence() != nil }

func TestClientBecomesAbsentAfterItsGrace(t *testing.T) {
	lim := DefaultLimits()
	for name, tc := range map[string]struct {
		leave func(*fixture)
		grace time.Duration
	}{
		"killed":                   {func(s *fixture) { s.attach("a", "c", 0, 0) }, lim.OwnerGrace},
		"killed with its server":   {func(s *fixture) { s.leader.DropServer("a") }, lim.ClientFailoverGrace},
		"killed during a failover": {(*fixture).failover, lim.ClientFailoverGrace},
		"only sends heartbeats": {func(s *fixture) {
			s.attach("a", "c", 0, 0)
			s.leader.Touch("c", time.Now().Add(-time.Minute))
		}, lim.AgentPeriod},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(_ *testing.T, s *fixture) {
				s.start()
				s.addClient("c")
				s.advance(time.Second)
				s.attach("a", "c", 0, 1)
				s.advance(10 * time.Minute)
				tc.leave(s)
				s.advance(tc.grace)
				s.wantAbsent("c", false, "within the grace")
				s.advance(slack)
				s.wantAbsent("c", true, "after the grace")
				s.attach("b", "c", 0, 1)
				s.advance(slack)
				s.wantAbsent("c", false, "after its return")
			})
		})
	}
}

func TestFailoverChangesNoPresence(t *testing.T) {
	withFixture(t, func(t *testing.T, s *fixture) {
		s.start()
		// The stream of this session is reported before the leader has loaded the row.
		s.attach("a", "live", 0, 1)
		s.addClient("live")
		s.addClient("dead")
		s.advance(s.limits.AgentPeriod + slack)
		s.failover()
		s.wantAbsent("dead", true, "at once after a failover")
		s.advance(s.limits.ClientFailoverGrace)
		s.attach("a", "live", 0, 1)
		s.advance(10 * time.Minute)
		s.wantAbsent("live", false, "later")
		s.wantAbsent("dead", true, "later")
		if n := s.countProposed(isPresence); n != 1 {
			t.Errorf("%d commands recorded presence, want 1", n)
		}
	})
}

func TestLostPresenceIsProposedAgain(t *testing.T) {
	withFixture(t, func(_ *testing.T, s *fixture) {
		s.onPropose = func(*commandv1.Command) fault { return lost }
		s.start()
		s.addClient("c")
		s.advance(2 * s.limits.AgentPeriod)
		s.withLock(func() { s.onPropose = nil })
		s.advance(slack)
		s.wantAbsent("c", true, "once proposals work")
	})
}
