package fsm

import (
	"fmt"
	"testing"

	commandv1 "trivet/proto/trivet/command/v1"
)

// applyAt applies c as a command of the given version.
func (r *fixture) applyAt(version uint32, c *commandv1.Command) *commandv1.Result {
	r.tb.Helper()
	c.Version = version
	return r.applyOne(c)
}

func TestRolloutOfDiscardedBundle(t *testing.T) {
	t.Parallel()
	discards := map[string]func(r *fixture, version uint32){
		"too many versions": func(r *fixture, version uint32) {
			for i := range maxPreviousVersions + 2 {
				r.applyAt(version, cmdPutBundle("m", fmt.Sprint("v", i)))
				r.applyAt(version, cmdAdvance(r.applyAt(version, cmdStartRollout("m", fmt.Sprint("v", i))).GetRollout(), false))
			}
		},
		"expired": func(r *fixture, version uint32) {
			r.applyAt(version, cmdPutBundle("m", "v0"))
			r.now += bundleRetention
			r.applyAt(version, &commandv1.Command{Op: &commandv1.Command_Tick{Tick: new(commandv1.Tick)}})
		},
		"too large": func(r *fixture, version uint32) {
			push := cmdPutBundle("m", "v0")
			push.GetPutBundle().Size = MaxBundleBytes + 1
			r.applyAt(version, push)
		},
	}
	for name, discard := range discards {
		for _, version := range []uint32{1, 2} {
			r := newFixture(t, Options{})
			discard(r, version)
			if got := len(r.m.DiscardedBundles()); got != int(2-version) {
				t.Errorf("%s, version %d: %d bundles are set aside", name, version, got)
			}
			// The later release refuses the rollout, and so its log has nothing more about it.
			start := cmdStartRollout("m", "v0")
			refusal := r.applyAt(version, start)
			r.applyAt(version, cmdPutBundle("other", "x"))
			if _, started := r.m.Root().UnfinishedRollout("m"); started || refusal.GetCode() != commandv1.Code_CODE_NOT_FOUND {
				t.Fatalf("%s, version %d: the rollout gives %s", name, version, compact(refusal))
			}
			r.applyAt(version, cmdAdvance(&commandv1.RolloutRow{Id: start.GetStampedId(), ModifyRevision: refusal.GetRevision()}, false))
			if m, _ := r.m.Root().Module("m"); (m.GetDigest() == digestOf("v0")) != (version == 1) {
				t.Errorf("%s, version %d: after the leader has finished the rollout, the module is %s", name, version, compact(m))
			}
		}
	}
}

func TestReportOfRepeatedAssignment(t *testing.T) {
	t.Parallel()
	for _, reportsSecond := range []bool{false, true} {
		r := newFixture(t, Options{})
		node := &commandv1.NodeRow{Name: "n", Modules: true}
		r.applyAt(1, &commandv1.Command{Op: &commandv1.Command_PutNode{PutNode: &commandv1.PutNode{Node: node}}})
		r.applyAt(1, cmdPutBundle("m", "v1"))
		r.applyAt(1, cmdStartRollout("m", "v1"))
		m, _ := r.m.Root().Module("m")
		generation := r.applyAt(1, cmdAssign("m", m.GetGeneration(), "v1", "n")).GetRevision()
		second := r.applyAt(1, cmdAssign("m", m.GetGeneration(), "v1", "n")).GetRevision()
		if reportsSecond {
			generation = second
		}
		r.applyAt(1, cmdReportInstance("m", "n", generation, instanceSucceeded))
		if i, _ := r.m.Root().Instance("m", "n"); i.GetState() != instanceSucceeded || i.GetGeneration() != generation {
			t.Errorf("after a report of generation %d, the instance is %s", generation, compact(i))
		}
	}
}
