//go:build linux

package deploy_test

import (
	"testing"
	"testing/synctest"

	"google.golang.org/protobuf/proto"

	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/test/kit/errtest"
)

func TestUnassignedModulesStop(t *testing.T) {
	withFixture(t, func(f *fixture) {
		for _, name := range []string{"kept", "undeployed", "unknown"} {
			f.mustDeploy(name, name)
		}
		// A restore resets all assignments.
		f.Desired = &nodev1.DesiredModules{
			Fence:   &nodev1.Fence{RestoreEpoch: 1},
			Modules: map[string]*nodev1.DesiredModule{"kept": {Assigned: true}, "undeployed": {}},
		}
		f.Send()
		f.wantNoResponse()
		f.wantRunning("kept")
		f.mustDeploy("unknown", "again")
		f.wantRunning("kept", "again")
	})
}

func TestStaleStateEndsTheStream(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.mustDeploy("m", "v1")
		f.mustDeploy("m", "v2")
		if got := f.Reconnect().GetHighest(); !proto.Equal(got, f.Desired.GetFence()) {
			f.t.Errorf("the hello has the fence %v, want %v", got, f.Desired.GetFence())
		}
		f.Desired = &nodev1.DesiredModules{Fence: new(nodev1.Fence)} // from a lagging server
		f.Send()
		if err := <-f.Ended; !errtest.Is(err, "UNAVAILABLE: is older") {
			f.t.Errorf("Serve() = %v, want an error that leads to another server", err)
		}
		f.wantRunning("v2")
	})
}

func TestWithdrawnPreflightIsCanceled(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.check("m", "check-hangs")
		f.Module("m").Preflight = nil
		f.Send()
		f.wantNoActors()
	})
}

func TestEachRoundIsCountedOnce(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.mustDeploy("m", "v1")
		f.mustDeploy("m", "v2")
		synctest.Wait()
		m := f.Module("m")
		for _, round := range []uint64{7, 9} {
			m.CountsRound = round
			f.Send()
			f.Send()
			got := (<-f.Reports).GetCounts()
			if got.GetRound() != round || got.GetGeneration() != m.GetAssignment().GetGeneration() ||
				got.GetCounts().GetDuration() == nil || got.GetPreviousDigest() != f.assign("v1").GetDigest() {
				f.t.Errorf("counts = %v, want round %d of %v with those of v1", got, round, m)
			}
		}
	})
}
