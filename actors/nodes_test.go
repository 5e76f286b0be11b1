package actors

import (
	"testing"
	"time"

	commandv1 "trivet/proto/trivet/command/v1"
)

// rejectB is the behavior of nodes that cannot run bundle b.
func rejectB(_, d string) string {
	if d == digest("b") {
		return "verifier error"
	}
	return ""
}

// kill disconnects a node from a server that stays up.
func (f *fleet) kill(node string) {
	f.down[node] = true
	f.attach("a", ModuleStreamID(node), 0, 0)
}

func TestAbsentNodeJoinsLate(t *testing.T) {
	t.Parallel()
	canary := nodeName(0)
	for name, tc := range map[string]struct {
		before    func(*fleet)
		preflight bool
		wait      time.Duration
	}{
		"dead before the rollout": {func(f *fleet) { f.runFor(time.Minute) }, true, 2 * time.Second},
		"dead before a failover":  {func(f *fleet) { f.runFor(time.Minute); f.failover() }, true, 2 * time.Second},
		"dies during a failover":  {func(f *fleet) { f.failover() }, true, 35 * time.Second},
		"dies during pre-flight":  {func(*fleet) {}, true, 10 * time.Second},
		"dies as the canary":      {func(*fleet) {}, false, 10 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(_ *testing.T, s *fixture) {
				f := newFleet(s, 2)
				f.kill(canary)
				tc.before(f)
				f.rollOut(&commandv1.StartRollout{Waves: []uint32{50, 100}, MaxUnavailable: 1, Preflight: tc.preflight})
				f.runFor(tc.wait)
				f.wantRollout(rolloutDone, 1, "1 of 2 nodes updated")

				clear(f.down)
				f.runFor(time.Second)
				f.wantRollout(rolloutDone, 1, "") // now checks the canary too
			})
		})
	}
}

// An assignment to an absent node must not time out and fail the rollout.
func TestCanaryReturnsDuringRollout(t *testing.T) {
	t.Parallel()
	withFixture(t, func(_ *testing.T, s *fixture) {
		f := newFleet(s, 2)
		f.kill(nodeName(0))
		f.rollOut(&commandv1.StartRollout{Waves: []uint32{50, 100}, BakeTime: int64(3 * time.Minute)})
		f.runFor(s.limits.AssignmentTimeout + 5*time.Second)
		clear(f.down)
		f.runFor(7 * time.Minute)
		f.wantRollout(rolloutDone, 1, "2 of 2 nodes updated")
	})
}

// Only the node that is slow to reconnect can reveal that the bundle is broken.
func TestServerFailureDoesNotMakeNodesAbsent(t *testing.T) {
	t.Parallel()
	for name, fail := range map[string]func(*fixture){
		"leader":   (*fixture).failover,
		"follower": func(s *fixture) { s.leader.DropServer("a") },
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(_ *testing.T, s *fixture) {
				f := newFleet(s, 2)
				f.runFor(time.Minute)
				f.respond, f.down[nodeName(1)] = failing(1), true
				fail(s)
				f.rollOut(&commandv1.StartRollout{Preflight: true})
				f.runFor(25 * time.Second)
				clear(f.down)
				f.runFor(time.Second)
				f.wantRollout(rolloutRolledBack, 0, "pre-flight check failed on 1 of 2 nodes")
			})
		})
	}
}

func TestUnverifiedVersionIsRolledBack(t *testing.T) {
	t.Parallel()
	withFixture(t, func(_ *testing.T, s *fixture) {
		f := newFleet(s, 1)
		f.kill(nodeName(0))
		f.rollOut(&commandv1.StartRollout{Preflight: true})
		f.runFor(time.Minute)
		f.wantRollout(rolloutRolledBack, 0, "cannot be verified")
	})
}

func TestBundleThatCrashesNodesIsRolledBack(t *testing.T) {
	t.Parallel()
	withFixture(t, func(_ *testing.T, s *fixture) {
		f := newFleet(s, 10)
		f.respond = func(node, d string) string {
			if d != digest("b") {
				return ""
			}
			f.kill(node)
			return "silence"
		}
		f.rollOut(&commandv1.StartRollout{Waves: []uint32{10, 100}})
		f.runFor(time.Minute)
		f.wantRollout(rolloutRolledBack, 0, "2 nodes disconnected")
	})
}
