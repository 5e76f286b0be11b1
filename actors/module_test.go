package actors

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"trivet/fsm"
	"trivet/proto/tricorder/deployer"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	succeeded = deployer.ModuleInstanceState_SUCCEEDED
	failed    = deployer.ModuleInstanceState_FAILED

	rolloutDone       = commandv1.RolloutState_ROLLOUT_STATE_DONE
	rolloutRolledBack = commandv1.RolloutState_ROLLOUT_STATE_ROLLED_BACK
)

func digest(c string) string { return "sha256:" + strings.Repeat(c, 64) }

// fleet is nodes that run what they are told, as far as they can.
type fleet struct {
	*stage
	nodes int
	// answer says what a node makes of a bundle: a problem, or "silence".
	answer func(node, digest string) string
	// runs is what each node runs.
	runs map[string]string
	// without is the largest number of nodes seen at once that did not run "b" and
	// were told to.
	without int
	// down holds the nodes that have no module stream.
	down map[string]bool
}

func nodeName(i int) string { return fmt.Sprintf("n%03d", i) }

// newFleet has nodes that run bundle "a" of module "snoop", and pushes "b".
func newFleet(s *stage, nodes int) *fleet {
	f := &fleet{stage: s, nodes: nodes, down: make(map[string]bool), runs: make(map[string]string), answer: func(string, string) string { return "" }}
	for i := range nodes {
		f.must(&commandv1.Command{Op: &commandv1.Command_PutNode{PutNode: &commandv1.PutNode{
			Node: &commandv1.NodeRow{Name: nodeName(i), BootId: "1", Modules: true},
		}}})
	}
	for _, d := range []string{"a", "b"} {
		f.must(&commandv1.Command{Op: &commandv1.Command_PutBundle{PutBundle: &commandv1.PutBundle{Digest: digest(d), Size: 1, Module: "snoop"}}})
	}
	f.must(&commandv1.Command{StampedId: "r0", Op: &commandv1.Command_StartRollout{StartRollout: &commandv1.StartRollout{Module: "snoop", Digest: digest("a")}}})
	s.start()
	f.settle(time.Second)
	f.without = 0 // ignore the initial rollout
	return f
}

// turn is what the servers do for the agents that they have streams with, and what the
// agents do.
func (f *fleet) turn() {
	for i := range f.nodes {
		node := nodeName(i)
		if f.down[node] {
			continue
		}
		if id := ModuleStreamID(node); !f.leader.attachments.owner(id).Present {
			f.attach("a", id, 1, 0)
		}
		root := f.m.Root()
		m, _ := root.Module("snoop")
		if digest, due := root.PendingAssignment("snoop", node); due {
			f.apply(&commandv1.Command{Op: &commandv1.Command_AssignInstances{AssignInstances: &commandv1.AssignInstances{
				Module: "snoop", Generation: m.GetGeneration(), Digest: digest, Nodes: []string{node},
			}}})
		}
		if rollout, due := root.PendingPreflight("snoop", node); due {
			if problem := f.answer(node, rollout.GetToDigest()); problem != "silence" {
				f.apply(&commandv1.Command{Op: &commandv1.Command_ReportPreflight{ReportPreflight: &commandv1.ReportPreflight{
					Rollout: rollout.GetId(), Node: node, Problem: problem,
				}}})
			}
		}
		if i, _ := f.m.Root().Instance("snoop", node); i.GetState() == deployer.ModuleInstanceState_IN_PROGRESS {
			f.obey(i)
		}
	}
}

func (f *fleet) obey(i *commandv1.InstanceRow) {
	problem := f.answer(i.GetNode(), i.GetDigest())
	if problem == "silence" {
		return
	}
	state := succeeded
	switch {
	case i.GetDesiredState() == deployer.ModuleState_UNDEPLOYED:
		delete(f.runs, i.GetNode())
	case problem != "":
		state = failed
		delete(f.runs, i.GetNode())
	default:
		f.runs[i.GetNode()] = i.GetDigest()
	}
	f.apply(&commandv1.Command{Op: &commandv1.Command_ReportInstance{ReportInstance: &commandv1.ReportInstance{
		Module: i.GetModule(), Node: i.GetNode(), Generation: i.GetGeneration(), State: state, Message: problem,
	}}})
}

// settle lets everybody work for a time.
func (f *fleet) settle(d time.Duration) {
	for end := time.Now().Add(d); time.Now().Before(end); {
		f.pass(100 * time.Millisecond)
		without := 0
		if r, ok := f.m.Root().UnfinishedRollout("snoop"); ok {
			p := f.m.Root().Progress(r)
			without = p.Assigned - p.Succeeded
		}
		f.without = max(f.without, without)
		f.turn()
	}
}

func (f *fleet) rollOut(op *commandv1.StartRollout) string {
	op.Module, op.Digest = "snoop", digest("b")
	return f.must(&commandv1.Command{StampedId: "r1", Op: &commandv1.Command_StartRollout{StartRollout: op}}).GetRollout().GetId()
}

// want fails unless the rollout ended so, and the nodes run what they should.
func (f *fleet) want(state commandv1.RolloutState, wave uint32, message string) {
	f.t.Helper()
	r, _ := f.m.Root().Rollout("r1")
	if r.GetState() != state || r.GetWave() != wave || !strings.Contains(r.GetMessage(), message) {
		f.t.Errorf("the rollout is %v in wave %d: %q; want %v in wave %d: %q", r.GetState(), r.GetWave(), r.GetMessage(), state, wave, message)
	}
	runs := digest("a")
	if state == rolloutDone {
		runs = digest("b")
	}
	for i := range f.nodes {
		if node := nodeName(i); !f.down[node] && f.answer(node, runs) == "" && f.runs[node] != runs {
			f.t.Errorf("node %s runs %.10q, not %.10q", node, f.runs[node], runs)
		}
	}
}

// told returns how many nodes were ever told to run b.
func (f *fleet) told() int {
	nodes := make(map[string]bool)
	f.sent(func(c *commandv1.Command) bool {
		if o := c.GetAssignInstances(); o.GetDigest() == digest("b") {
			for _, n := range o.GetNodes() {
				nodes[n] = true
			}
		}
		return false
	})
	return len(nodes)
}

// failing has every tenth node fail with b, from the given one on.
func failing(from int) func(node, d string) string {
	return func(node, d string) string {
		for i := from; i < 50; i += 10 {
			if node == nodeName(i) && d == digest("b") {
				return "the kernel has no such function"
			}
		}
		return ""
	}
}

func TestRolloutGoesInWaves(t *testing.T) {
	t.Parallel()
	onStage(t, func(t *testing.T, s *stage) {
		f := newFleet(s, 50)
		f.rollOut(&commandv1.StartRollout{Waves: []uint32{10, 50, 100}, MaxUnavailable: 4, BakeTime: int64(time.Minute), Preflight: true})
		began := time.Now()
		f.settle(30 * time.Second)
		if n := f.told(); n != 5 {
			t.Errorf("%d nodes were told in the first wave", n)
		}
		f.settle(3*time.Minute + 30*time.Second)
		f.want(rolloutDone, 2, "50 of 50 nodes updated")
		if f.without != 4 {
			t.Errorf("%d nodes were without it at once, not 4", f.without)
		}
		r, _ := f.m.Root().Rollout("r1")
		if took := time.Unix(0, r.GetEndedAt()).Sub(began); took < 3*time.Minute {
			t.Errorf("three waves took %v, with a minute of bake time each", took)
		}
	})
}

func TestRolloutGoesBack(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		answer  func(node, d string) string
		op      *commandv1.StartRollout
		wave    uint32
		told    int
		message string
	}{
		"every node fails within the threshold": {
			answer: rejectB, op: &commandv1.StartRollout{FailureThreshold: 100},
			told: 50, message: "50 of 50 nodes failed in wave 1; n000: verifier error",
		},
		"in the canary": {
			answer: failing(3), op: &commandv1.StartRollout{Waves: []uint32{10, 100}, FailureThreshold: 15},
			told: 5, message: "1 of 5 nodes failed in wave 1; n003: the kernel has no such function",
		},
		"in the first wave with too many": {
			answer: failing(9), op: &commandv1.StartRollout{Waves: []uint32{10, 40, 100}, FailureThreshold: 5},
			wave: 1, told: 20, message: "2 of 20 nodes failed in wave 2; n009",
		},
		"before it begins": {
			answer: failing(9), op: &commandv1.StartRollout{Waves: []uint32{10, 100}, FailureThreshold: 5, Preflight: true},
			message: "pre-flight check failed on 5 of 50 nodes; n009: the kernel",
		},
		"when nodes are silent": {
			answer: func(node, d string) string {
				if d == digest("b") && node < nodeName(2) {
					return "silence"
				}
				return ""
			},
			op: &commandv1.StartRollout{Waves: []uint32{10, 100}, Preflight: true}, told: 5, message: "n000: no response within 2m0s",
		},
		"when no more may be unavailable": {
			answer: failing(0), op: &commandv1.StartRollout{Waves: []uint32{100}, FailureThreshold: 50, MaxUnavailable: 2},
			told: 11, message: "2 failed nodes use up the max-unavailable limit",
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			onStage(t, func(t *testing.T, s *stage) {
				f := newFleet(s, 50)
				f.answer = c.answer
				f.rollOut(c.op)
				f.settle(6 * time.Minute)
				f.want(rolloutRolledBack, c.wave, c.message)
				if n := f.told(); n != c.told {
					t.Errorf("%d nodes were told, not %d", n, c.told)
				}
			})
		})
	}
}

// TestRolloutsOutliveLeaders: whenever the leader dies, the next one goes on where it
// was.
func TestRolloutsOutliveLeaders(t *testing.T) {
	t.Parallel()
	for seed := range uint64(10) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			onStage(t, func(t *testing.T, s *stage) {
				// The second is for those who propose.
				chance, faults := rand.New(rand.NewPCG(seed, 0)), rand.New(rand.NewPCG(seed, 1))
				f := newFleet(s, 30)
				state, wave, message := rolloutDone, uint32(2), "of 30 nodes updated"
				if seed%2 == 1 {
					f.answer = failing(20)
					state, message = rolloutRolledBack, "1 of 30 nodes"
				}
				f.rollOut(&commandv1.StartRollout{Waves: []uint32{10, 50, 100}, MaxUnavailable: 3, Preflight: seed%4 > 1 && seed%2 == 0})
				for range 20 {
					f.set(func() {
						f.onPropose = func(*commandv1.Command) fault { return fault(faults.IntN(3)) }
					})
					f.settle(time.Duration(chance.IntN(1500)) * time.Millisecond)
					f.set(func() { f.onPropose = nil })
					f.failover()
				}
				f.settle(time.Minute)
				f.want(state, wave, message)
				if f.without > 3 {
					t.Errorf("%d nodes were without it at once", f.without)
				}
			})
		})
	}
}

// TestFailedNodesTryAgain, a few times and after longer and longer pauses.
func TestFailedNodesTryAgain(t *testing.T) {
	t.Parallel()
	onStage(t, func(t *testing.T, s *stage) {
		f := newFleet(s, 3)
		var tries []time.Time
		f.answer = func(node, d string) string {
			switch {
			case d != digest("b"):
			case node == nodeName(0):
				tries = append(tries, time.Now())
				return "out of memory"
			case node == nodeName(1) && len(tries) < 3:
				return "not now"
			}
			return ""
		}
		f.rollOut(&commandv1.StartRollout{FailureThreshold: 100})
		f.settle(time.Hour)
		var pauses []time.Duration
		for i := range tries[1:] {
			pauses = append(pauses, tries[i+1].Sub(tries[i]).Round(time.Second))
		}
		if want := []time.Duration{15 * time.Second, 30 * time.Second, time.Minute, 2 * time.Minute}; !slices.Equal(pauses, want) {
			t.Errorf("it tried again after %v, not %v", pauses, want)
		}
		if f.runs[nodeName(1)] != digest("b") {
			t.Error("a node that could run it later does not")
		}
		i, _ := f.m.Root().Instance("snoop", nodeName(0))
		if i.GetState() != failed || i.GetMessage() != "out of memory" {
			t.Errorf("what became of it is %v", i)
		}
	})
}

// TestModulesComeAndGo: their actors with them.
func TestModulesComeAndGo(t *testing.T) {
	t.Parallel()
	onStage(t, func(t *testing.T, s *stage) {
		f := newFleet(s, 2)
		if n := f.leader.Stats().Modules; n != 1 {
			t.Errorf("%d actors", n)
		}
		f.must(&commandv1.Command{Op: &commandv1.Command_UndeployModule{UndeployModule: &commandv1.UndeployModule{Name: "snoop"}}})
		f.settle(time.Second)
		f.must(&commandv1.Command{Op: &commandv1.Command_DeleteModule{DeleteModule: &commandv1.DeleteModule{Name: "snoop"}}})
		f.settle(time.Second)
		if n := f.leader.Stats().Modules; n != 0 || len(f.runs) > 0 {
			t.Errorf("%d actors, and %v run", n, f.runs)
		}
		if left := f.m.Root().Len(fsm.TableInstances); left != 0 {
			t.Errorf("%d instances", left)
		}
	})
}
