//go:build e2e

package replica

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
)

// A crash leaves the files from before a recovery, its plan, and perhaps its snapshot.
func TestInterruptedRecovery(t *testing.T) {
	c := newTestCluster(t, nil)
	survivor := c.leader(t)
	survivor.write(t, "before", 1)
	for _, m := range c {
		m.stop(t)
	}
	olga := Operator{URI: "spiffe://c/operator/olga"}
	asked := 0
	recovery := Recovery{
		Members:  []Member{{ID: "self", Address: survivor.cfg.Advertise, Voter: true}},
		Operator: func(string) (Operator, error) { asked++; return olga, nil },
	}
	original, recovered := survivor.cfg.DataDir, survivor.copyDisk(t)
	if err := Recover(recovered, recovery); err != nil {
		t.Fatal(err)
	}
	crash := func(hasSnapshot bool) {
		survivor.cfg.DataDir = original
		dir := survivor.copyDisk(t)
		survivor.cfg.DataDir = dir
		p, err := loadJSON[plan](filepath.Join(recovered, donePlanFile))
		if err == nil {
			err = saveJSON(filepath.Join(dir, planFile), p)
		}
		if err == nil && hasSnapshot {
			snapshot := filepath.Join(raftDir, "snapshots", p.Snapshot)
			err = os.CopyFS(filepath.Join(dir, snapshot), os.DirFS(filepath.Join(recovered, snapshot)))
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	check := func(name string, wantRecovered bool) {
		t.Helper()
		survivor.restart(t)
		defer survivor.stop(t)
		operator, revokes := survivor.PendingRepair()
		got := []bool{len(survivor.Members()) == 1, len(survivor.ListDropped()) == 2, survivor.Epoch() > 0, revokes, operator == olga}
		if slices.Contains(got, !wantRecovered) || !survivor.has("before-0") {
			t.Errorf("%s: alone, fenced, new epoch, revokes and spares = %v, want all %t", name, got, wantRecovered)
		}
	}
	for _, hasSnapshot := range []bool{false, true} {
		crash(hasSnapshot)
		check("started after the crash", hasSnapshot)

		crash(hasSnapshot)
		asked = 0
		if err := Recover(survivor.cfg.DataDir, recovery); err != nil || asked != 1 {
			t.Fatalf("repeat the recovery: %v; it has asked %d times whom to spare", err, asked)
		}
		check("repeated after the crash", true)
	}
}
