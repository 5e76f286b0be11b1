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
	modulev1 "trivet/proto/trivet/module/v1"
)

const (
	succeeded = deployer.ModuleInstanceState_SUCCEEDED
	failed    = deployer.ModuleInstanceState_FAILED

	rolloutDone       = commandv1.RolloutState_ROLLOUT_STATE_DONE
	rolloutRolledBack = commandv1.RolloutState_ROLLOUT_STATE_ROLLED_BACK
)

func digest(c string) string { return "sha256:" + strings.Repeat(c, 64) }

// A fleet simulates nodes and the servers' handlers for their module streams.
type fleet struct {
	*fixture
	nodes int
	// respond returns a node's error for a bundle, "" for success, or "silence" for
	// no response.
	respond func(node, digest string) string
	// count returns a node's counts for a bundle that has run for some time, or nil for no response.
	count func(node, digest string, ran time.Duration) *modulev1.Counts
	// runs holds each node's running digest.
	runs map[string]string
	// down holds the nodes that have no module stream.
	down map[string]bool
}

func nodeName(i int) string { return fmt.Sprintf("n%03d", i) }

// newFleet deploys bundle "a" of module "snoop" and pushes bundle "b".
func newFleet(s *fixture, nodes int) *fleet {
	f := &fleet{fixture: s, nodes: nodes, down: make(map[string]bool), runs: make(map[string]string), respond: func(string, string) string { return "" }}
	f.count = func(_, _ string, ran time.Duration) *modulev1.Counts { return countsAt(ran, 1, 0) }
	for i := range nodes {
		f.must(&commandv1.Command{Op: &commandv1.Command_PutNode{PutNode: &commandv1.PutNode{
			Node: &commandv1.NodeRow{Name: nodeName(i), BootId: "1", Modules: true},
		}}})
	}
	for _, d := range []string{"a", "b"} {
		f.must(&commandv1.Command{Op: &commandv1.Command_PutBundle{PutBundle: &commandv1.PutBundle{Digest: digest(d), Size: 1, Module: "snoop"}}})
	}
	f.must(&commandv1.Command{StampedId: "r0", Op: &commandv1.Command_StartRollout{
		StartRollout: &commandv1.StartRollout{Module: "snoop", Digest: digest("a")},
	}})
	s.start()
	f.runFor(time.Second)
	return f
}

// step makes each connected node process its pending requests.
func (f *fleet) step() {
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
			if problem := f.respond(node, rollout.GetToDigest()); problem != "silence" {
				f.apply(&commandv1.Command{Op: &commandv1.Command_ReportPreflight{ReportPreflight: &commandv1.ReportPreflight{
					Rollout: rollout.GetId(), Node: node, Problem: problem,
				}}})
			}
		}
		if i, _ := f.m.Root().Instance("snoop", node); i.GetState() == deployer.ModuleInstanceState_IN_PROGRESS {
			f.execute(i)
		}
		if report := f.m.Root().PendingCounts("snoop", node); report != nil {
			i, _ := f.m.Root().Instance("snoop", node)
			report.Counts = f.count(node, i.GetDigest(), time.Since(time.Unix(0, i.GetAssignedAt())))
			report.PreviousDigest, report.Previous = digest("a"), f.count(node, digest("a"), 10*time.Minute)
			if report.Counts != nil {
				f.apply(&commandv1.Command{Op: &commandv1.Command_ReportCounts{ReportCounts: report}})
			}
		}
	}
}

func (f *fleet) execute(i *commandv1.InstanceRow) {
	problem := f.respond(i.GetNode(), i.GetDigest())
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

// runFor runs the actors and nodes for d of virtual time.
func (f *fleet) runFor(d time.Duration) {
	var idle *fsm.Root // a state that asks nothing of any node, so that a step would do nothing
	for end := time.Now().Add(d); time.Now().Before(end); {
		f.advance(100 * time.Millisecond)
		if root := f.m.Root(); root != idle {
			f.step()
			if !f.hasWork(root) {
				idle = root
			}
		}
	}
}

func (f *fleet) hasWork(root *fsm.Root) bool {
	for i := range f.nodes {
		node := nodeName(i)
		if f.down[node] {
			continue
		}
		_, assign := root.PendingAssignment("snoop", node)
		_, check := root.PendingPreflight("snoop", node)
		instance, _ := root.Instance("snoop", node)
		if assign || check || instance.GetState() == deployer.ModuleInstanceState_IN_PROGRESS || root.PendingCounts("snoop", node) != nil {
			return true
		}
	}
	return false
}

func (f *fleet) rollOut(op *commandv1.StartRollout) string {
	op.Module, op.Digest = "snoop", digest("b")
	return f.must(&commandv1.Command{StampedId: "r1", Op: &commandv1.Command_StartRollout{StartRollout: op}}).GetRollout().GetId()
}

// wantRollout checks the rollout's final state, and that every healthy node runs
// the corresponding bundle.
func (f *fleet) wantRollout(state commandv1.RolloutState, wave uint32, message string) {
	f.t.Helper()
	r, _ := f.m.Root().Rollout("r1")
	if r.GetState() != state || r.GetWave() != wave || !strings.Contains(r.GetMessage(), message) {
		f.t.Errorf("rollout = %v, wave %d, %q; want %v, wave %d, %q", r.GetState(), r.GetWave(), r.GetMessage(), state, wave, message)
	}
	runs := digest("a")
	if state == rolloutDone {
		runs = digest("b")
	}
	for i := range f.nodes {
		if node := nodeName(i); !f.down[node] && f.respond(node, runs) == "" && f.runs[node] != runs {
			f.t.Errorf("node %s runs %.10q, want %.10q", node, f.runs[node], runs)
		}
	}
}

// countAssigned returns the number of nodes that were ever assigned bundle b.
func (f *fleet) countAssigned() int {
	nodes := make(map[string]bool)
	f.countProposed(func(c *commandv1.Command) bool {
		if o := c.GetAssignInstances(); o.GetDigest() == digest("b") {
			for _, n := range o.GetNodes() {
				nodes[n] = true
			}
		}
		return false
	})
	return len(nodes)
}

// failing makes every tenth node, starting at from, fail with bundle b.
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

func TestRolloutWaves(t *testing.T) {
	t.Parallel()
	withFixture(t, func(t *testing.T, s *fixture) {
		f := newFleet(s, 50)
		f.rollOut(&commandv1.StartRollout{Waves: []uint32{10, 50, 100}, BakeTime: int64(time.Minute), Preflight: true})
		start := time.Now()
		f.runFor(30 * time.Second)
		if n := f.countAssigned(); n != 5 {
			t.Errorf("first wave has %d nodes, want 5", n)
		}
		f.runFor(3*time.Minute + 30*time.Second)
		f.wantRollout(rolloutDone, 2, "50 of 50 nodes updated")
		r, _ := f.m.Root().Rollout("r1")
		if took := time.Unix(0, r.GetEndedAt()).Sub(start); took < 3*time.Minute {
			t.Errorf("rollout took %v, want at least three bake times", took)
		}
	})
}

func TestRolloutRollsBack(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		respond  func(node, d string) string
		op       *commandv1.StartRollout
		wave     uint32
		assigned int
		message  string
	}{
		"every node fails within the threshold": {
			respond: rejectB, op: &commandv1.StartRollout{FailureThreshold: 100},
			assigned: 50, message: "50 of 50 nodes failed in wave 1; n000: verifier error",
		},
		"first wave fails": {
			respond: failing(3), op: &commandv1.StartRollout{Waves: []uint32{10, 100}, FailureThreshold: 15},
			assigned: 5, message: "1 of 5 nodes failed in wave 1; n003: the kernel has no such function",
		},
		"second wave fails": {
			respond: failing(9), op: &commandv1.StartRollout{Waves: []uint32{10, 40, 100}, FailureThreshold: 5},
			wave: 1, assigned: 20, message: "2 of 20 nodes failed in wave 2; n009",
		},
		"pre-flight fails": {
			respond: failing(9), op: &commandv1.StartRollout{Waves: []uint32{10, 100}, FailureThreshold: 5, Preflight: true},
			message: "pre-flight check failed on 5 of 50 nodes; n009: the kernel",
		},
		"connected nodes do not respond": {
			respond: func(node, d string) string {
				if d == digest("b") && node < nodeName(2) {
					return "silence"
				}
				return ""
			},
			op: &commandv1.StartRollout{Waves: []uint32{10, 100}, Preflight: true}, assigned: 5, message: "n000: no response within 2m0s",
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			withFixture(t, func(t *testing.T, s *fixture) {
				f := newFleet(s, 50)
				f.respond = c.respond
				f.rollOut(c.op)
				f.runFor(6 * time.Minute)
				f.wantRollout(rolloutRolledBack, c.wave, c.message)
				if n := f.countAssigned(); n != c.assigned {
					t.Errorf("assigned nodes = %d, want %d", n, c.assigned)
				}
			})
		})
	}
}

func TestRolloutSurvivesFailovers(t *testing.T) {
	t.Parallel()
	for seed := range uint64(10) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			withFixture(t, func(_ *testing.T, s *fixture) {
				// The proposing goroutines need their own source.
				rng, faults := rand.New(rand.NewPCG(seed, 0)), rand.New(rand.NewPCG(seed, 1))
				f := newFleet(s, 30)
				state, wave, message := rolloutDone, uint32(2), "of 30 nodes updated"
				if seed%2 == 1 {
					f.respond = failing(20)
					state, message = rolloutRolledBack, "1 of 30 nodes"
				}
				f.rollOut(&commandv1.StartRollout{Waves: []uint32{10, 50, 100}, Preflight: seed%4 > 1 && seed%2 == 0})
				for range 20 {
					f.withLock(func() {
						f.onPropose = func(*commandv1.Command) fault { return fault(faults.IntN(3)) }
					})
					f.runFor(time.Duration(rng.IntN(1500)) * time.Millisecond)
					f.withLock(func() { f.onPropose = nil })
					f.failover()
				}
				f.runFor(time.Minute)
				f.wantRollout(state, wave, message)
			})
		})
	}
}

func TestFailedNodesRetryWithBackoff(t *testing.T) {
	t.Parallel()
	withFixture(t, func(t *testing.T, s *fixture) {
		f := newFleet(s, 3)
		var tries []time.Time
		f.respond = func(node, d string) string {
			switch {
			case d != digest("b"):
			case node == nodeName(0):
				tries = append(tries, time.Now())
				return "out of memory"
			case node == nodeName(1) && len(tries) < 3:
				return "temporary failure"
			}
			return ""
		}
		f.rollOut(&commandv1.StartRollout{FailureThreshold: 100})
		f.runFor(time.Hour)
		var pauses []time.Duration
		for i := range tries[1:] {
			pauses = append(pauses, tries[i+1].Sub(tries[i]).Round(time.Second))
		}
		if want := []time.Duration{15 * time.Second, 30 * time.Second, time.Minute, 2 * time.Minute}; !slices.Equal(pauses, want) {
			t.Errorf("retry delays = %v, want %v", pauses, want)
		}
		if f.runs[nodeName(1)] != digest("b") {
			t.Error("node did not recover from a temporary failure")
		}
		i, _ := f.m.Root().Instance("snoop", nodeName(0))
		if i.GetState() != failed || i.GetMessage() != "out of memory" {
			t.Errorf("instance = %v, want FAILED with the node's error", i)
		}
	})
}

func TestModuleThatHasRunAlwaysComesBack(t *testing.T) {
	t.Parallel()
	withFixture(t, func(t *testing.T, s *fixture) {
		f, node := newFleet(s, 1), nodeName(0)
		// crash ends the module after the given time, and returns how long it stays down.
		crash := func(after time.Duration) time.Duration {
			f.runFor(after)
			i, _ := f.m.Root().Instance("snoop", node)
			f.respond = func(string, string) string { return "out of memory" }
			f.execute(i)
			f.respond = func(string, string) string { return "" }
			start := time.Now()
			for f.runs[node] == "" && time.Since(start) < 10*time.Minute {
				f.runFor(100 * time.Millisecond)
			}
			return time.Since(start).Round(time.Second)
		}
		var pauses []time.Duration
		for range maxAttempts + 1 {
			pauses = append(pauses, crash(time.Second))
		}
		pauses = append(pauses, crash(time.Minute))
		want := []time.Duration{15 * time.Second, 30 * time.Second, time.Minute, 2 * time.Minute, 4 * time.Minute, 4 * time.Minute, 15 * time.Second}
		if !slices.Equal(pauses, want) {
			t.Errorf("retry delays = %v, want %v", pauses, want)
		}
	})
}

func TestDeletedModuleStopsActor(t *testing.T) {
	t.Parallel()
	withFixture(t, func(t *testing.T, s *fixture) {
		f := newFleet(s, 2)
		if n := f.leader.Stats().Modules; n != 1 {
			t.Errorf("module actors = %d, want 1", n)
		}
		f.must(&commandv1.Command{Op: &commandv1.Command_UndeployModule{UndeployModule: &commandv1.UndeployModule{Name: "snoop"}}})
		f.runFor(time.Second)
		f.must(&commandv1.Command{Op: &commandv1.Command_DeleteModule{DeleteModule: &commandv1.DeleteModule{Name: "snoop"}}})
		f.runFor(time.Second)
		if n := f.leader.Stats().Modules; n != 0 || len(f.runs) > 0 {
			t.Errorf("module actors = %d, running = %v; want none", n, f.runs)
		}
		if left := f.m.Root().Len(fsm.TableInstances); left != 0 {
			t.Errorf("instances = %d, want 0", left)
		}
	})
}

func TestLargeClusterIsScannedLessOften(t *testing.T) {
	t.Parallel()
	withFixture(t, func(t *testing.T, s *fixture) {
		const nodes, reports = 1000, 100 // the reports take a second
		f, scans := newFleet(s, nodes), 0
		f.withLock(func() {
			f.onRoot = func(stack string) {
				if strings.Contains(stack, "spawnModule") && strings.Contains(stack, "reconcile") {
					scans++
				}
			}
		})
		for i := range reports {
			instance, _ := f.m.Root().Instance("snoop", nodeName(i))
			f.respond = func(string, string) string { return "the module has crashed" }
			f.execute(instance)
			f.advance(time.Second / reports)
		}
		f.withLock(func() {
			if scans == 0 || scans > 10 {
				t.Errorf("%d reports caused %d scans of all nodes, want 1 to 10", reports, scans)
			}
		})
	})
}
