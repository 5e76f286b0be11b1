package actors

import (
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"trivet/fsm"
	"trivet/internal/actor"
	"trivet/internal/config/settings"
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
				f.rollOut(&commandv1.StartRollout{Waves: []uint32{50, 100}, Preflight: tc.preflight})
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

func (f *fleet) drain(node string, undo bool) {
	f.must(&commandv1.Command{Op: &commandv1.Command_DrainNode{DrainNode: &commandv1.DrainNode{Name: node, Undo: undo}}})
}

func TestRolloutSkipsDrainedNode(t *testing.T) {
	t.Parallel()
	withFixture(t, func(t *testing.T, s *fixture) {
		f, node := newFleet(s, 2), nodeName(0)
		f.drain(node, false)
		f.rollOut(&commandv1.StartRollout{Waves: []uint32{50, 100}, Preflight: true})
		f.runFor(5 * time.Second)
		if f.runs[node] != digest("a") || f.runs[nodeName(1)] != digest("b") {
			t.Errorf("nodes run %v, want the old version only on %s", f.runs, node)
		}
		f.drain(node, true)
		f.runFor(time.Second)
		f.wantRollout(rolloutDone, 1, "1 of 2 nodes updated")
	})
}

func TestDeadNodeExpires(t *testing.T) {
	t.Parallel()
	withFixture(t, func(t *testing.T, s *fixture) {
		f, dead, drained, trafficOnly := newFleet(s, 3), nodeName(0), nodeName(1), nodeName(2)
		want := func(node string, want bool) {
			t.Helper()
			_, exists := f.m.Root().Node(node)
			if _, runs := f.m.Root().Instance("snoop", node); exists != want || runs != want {
				t.Errorf("%s: registered = %t, has a module = %t; want %t", node, exists, runs, want)
			}
		}
		f.must(&commandv1.Command{Op: &commandv1.Command_PutConfig{PutConfig: &commandv1.PutConfig{Key: settings.KeyNodeExpiry, Value: []byte("1m")}}})
		f.drain(drained, false)
		for i := range 3 {
			f.kill(nodeName(i))
		}
		f.runFor(50 * time.Second)
		f.failover()
		f.attach("a", ControlStreamID(trafficOnly), 1, 0)
		f.runFor(50 * time.Second)
		want(dead, true)
		f.runFor(15 * time.Second)
		want(dead, false)
		want(drained, true)
		want(trafficOnly, true)
		states := map[string]actor.State{drained: stateDisconnected, trafficOnly: actor.StateRunning}
		if diff := cmp.Diff(states, s.actorStates("nodes")); diff != "" {
			t.Errorf("actors (-want +got):\n%s", diff)
		}
	})
}

func TestChangedNodeExpiryAppliesAtOnce(t *testing.T) {
	t.Parallel()
	withFixture(t, func(t *testing.T, s *fixture) {
		f := newFleet(s, 2)
		f.kill(nodeName(0))
		f.kill(nodeName(1))
		f.runFor(2 * time.Minute)
		before := f.m.Root().Len(fsm.TableNodes)
		f.must(&commandv1.Command{Op: &commandv1.Command_PutConfig{PutConfig: &commandv1.PutConfig{Key: settings.KeyNodeExpiry, Value: []byte("1m")}}})
		f.runFor(time.Second)
		if after := f.m.Root().Len(fsm.TableNodes); before != 2 || after != 0 {
			t.Errorf("%d nodes before the change and %d after, want 2 and 0", before, after)
		}
	})
}

func TestTerminatedAgentExpires(t *testing.T) {
	t.Parallel()
	withFixture(t, func(t *testing.T, s *fixture) {
		f := newFleet(s, 1)
		row := &commandv1.NodeRow{Name: "upstream:n", Modules: true, UpstreamAgent: &commandv1.UpstreamAgent{PodUid: "pod"}}
		f.must(&commandv1.Command{Op: &commandv1.Command_PutNode{PutNode: &commandv1.PutNode{Node: row}}})
		ended := &commandv1.SetNodePresence{EndedPods: []*commandv1.EndedPod{{Node: row.GetName(), Uid: "pod"}}}
		f.must(&commandv1.Command{Op: &commandv1.Command_SetNodePresence{SetNodePresence: ended}})
		f.down[row.GetName()] = true
		for _, want := range []bool{true, false} {
			f.runFor(terminatedExpiry * 2 / 3)
			if _, listed := f.m.Root().Node(row.GetName()); listed != want {
				t.Errorf("listed = %t, want %t", listed, want)
			}
		}
	})
}

func TestDrainedNodeExpiresLate(t *testing.T) {
	t.Parallel()
	withFixture(t, func(t *testing.T, s *fixture) {
		f, node := newFleet(s, 1), nodeName(0)
		f.kill(node)
		f.runFor(time.Minute)
		f.drain(node, false)
		const silent = instant(2 * settings.DefaultNodeExpiry)
		for age, want := range map[time.Duration]bool{settings.DrainedNodeExpiry - time.Second: false, settings.DrainedNodeExpiry: true} {
			d := decideNode(f.m.Root(), node, nodeStreams{}, silent, time.Now().Add(age), new(DefaultLimits()))
			if removes := len(d.Commands) == 1 && d.Commands[0].GetRemoveNode() != nil; removes != want || (!want && d.Wake == 0) {
				t.Errorf("%s after the drain: %+v, want removal = %t", age, d, want)
			}
		}
	})
}
