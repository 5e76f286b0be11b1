package actor

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
)

func TestSnapshotTracksLifecycle(t *testing.T) {
	bubble(t, Options{}, func(t *testing.T, s *System) {
		ref := mustSpawn(t, s, recorderSpec(new(journal[string])))
		failure := Failure{Actor: "recorder", Message: "handle: planted", Time: time.Now()}
		check := func(when string, children ...Snapshot) {
			t.Helper()
			synctest.Wait()
			want := Snapshot{
				Name: "root", Kind: "group", State: StateRunning,
				ChildFailures: 1, LastChildFailure: failure, Children: children,
			}
			if diff := cmp.Diff(want, s.Snapshot(10)); diff != "" {
				t.Errorf("Snapshot() %s (-want +got):\n%s", when, diff)
			}
		}

		mustOffer(t, ref, "error", "a", "b")
		child := Snapshot{
			Name: "recorder", Kind: "recorder", State: StateRestarting,
			LastFailure: failure, MailboxDepth: 2, MailboxCapacity: DefaultCapacity,
		}
		check("during backoff", child)

		time.Sleep(DefaultRestartMax)
		child.State, child.Restarts, child.MailboxDepth = StateRunning, 1, 0
		check("after restart", child)

		ref.RequestStop()
		check("after stop")
	})
}

func TestSnapshotLimitKeepsUnhealthyActors(t *testing.T) {
	bubble(t, Options{}, func(t *testing.T, s *System) {
		for _, name := range []string{"a", "b", "c"} {
			mustSpawn(t, s, script[int]{}.spec(name))
		}
		mustSpawn(t, s, script[int]{start: func(c *Ctx[int]) error { c.SetState("waiting"); return nil }}.spec("z"))
		stuck, gate, _, _ := spawnGated(t, s, 4)
		defer close(gate)
		mustOffer(t, stuck, 1, 2)
		mustOffer(t, mustSpawn(t, s, recorderSpec(new(journal[string]))), "panic")
		synctest.Wait()

		root := s.Snapshot(4)
		var names []string
		for _, child := range root.Children {
			names = append(names, child.Name)
		}
		wantEqual(t, "Children", strings.Join(names, ","), "a,gated,recorder,z")
		wantEqual(t, "State", root.Children[3].State, "waiting")
		wantEqual(t, "OmittedChildren", root.OmittedChildren, 2)
	})
}
