//go:build e2e

package replica

import (
	"bytes"
	"io"
	"os"
	"path/filepath"
	"testing"

	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
	"trivet/test/kit/tcptest"
	"trivet/test/kit/wait"
)

func openThree(t *testing.T) testCluster {
	t.Helper()
	var c testCluster
	for range 3 {
		c = append(c, open(t, t.TempDir(), tcptest.ReserveAddr(t), func(c *Config) { c.TrailingLogs = 1 }))
	}
	bootstrap(t, c...)
	return c
}

// copyDisk returns a copy of the member's data directory.
func (m *member) copyDisk(t *testing.T) string {
	t.Helper()
	dir := filepath.Join(t.TempDir(), "copy")
	if err := os.CopyFS(dir, os.DirFS(m.cfg.DataDir)); err != nil {
		t.Fatal(err)
	}
	return dir
}

func (m *member) has(key string) bool {
	_, ok := m.machine.Root().Config(key)
	return ok
}

func (m *member) mustSnapshot(t *testing.T) {
	t.Helper()
	if err := m.Snapshot(); err != nil {
		t.Fatal(err)
	}
}

func restoreOwnState(t *testing.T, leader *member) {
	t.Helper()
	commands, err := leader.machine.Snapshot().Stage("upload")
	if err != nil {
		t.Fatal(err)
	}
	commands = append(commands, &commandv1.Command{Op: &commandv1.Command_RestoreState{RestoreState: &commandv1.RestoreState{Upload: "upload"}}})
	for _, c := range commands {
		c.Version = fsm.CommandVersion
	}
	results, err := leader.Propose(testContext(t), commands)
	if err != nil || results[len(results)-1].GetCode() != commandv1.Code_CODE_OK {
		t.Fatalf("restore: %v, %v", results, err)
	}
}

// A loss is the story of three servers. Only keeper and another store the writes "lost-N". That other
// one then starts from an earlier copy of its disk, and forms a majority with the third.
type loss struct {
	// thirdLeads makes the third the leader at the time of the copy, so that its term is used twice.
	thirdLeads bool
	writes     int
	// onKeeper runs before the keeper stops, and onLeader before it returns.
	onKeeper, onLeader func(*testing.T, *member)
	// unapplied makes the keeper stop as if it had stored the writes, but not heard that they were committed.
	unapplied bool
}

func (l loss) stage(t *testing.T) (keeper, leader *member) {
	t.Helper()
	c := openThree(t)
	keeper, copied, third := c[0], c[1], c[2]
	if l.thirdLeads {
		c.moveLeadership(t, third)
	} else {
		c.moveLeadership(t, copied)
	}
	c.leader(t).write(t, "common", 3)
	c.checkConverged(t)
	old, applied := copied.copyDisk(t), keeper.records.applied.highest.Load()
	third.stop(t)
	c.leader(t).write(t, "lost", l.writes)
	c.checkConverged(t)
	if l.onKeeper != nil {
		l.onKeeper(t, keeper)
	}
	keeper.stop(t)
	copied.stop(t)
	if l.unapplied {
		if err := os.WriteFile(filepath.Join(keeper.cfg.DataDir, appliedFile), formatIndex(applied), 0o600); err != nil {
			t.Fatal(err)
		}
	}

	copied.cfg.DataDir = old
	copied.restart(t)
	third.restart(t)
	if l.onLeader != nil {
		l.onLeader(t, c.leader(t))
	}
	leader = c.leader(t)
	keeper.restart(t)
	return keeper, leader
}

func TestForkKeepsCommittedEntries(t *testing.T) {
	writeAndCompact := func(t *testing.T, m *member) {
		m.write(t, "other", 10)
		m.mustSnapshot(t)
	}
	for name, l := range map[string]loss{
		"log":                    {writes: 3},
		"term used twice":        {writes: 3, thirdLeads: true, onLeader: func(t *testing.T, m *member) { m.write(t, "other", 10) }},
		"stored but not applied": {writes: 1, unapplied: true},
		"keeper has compacted":   {writes: 9, onKeeper: func(t *testing.T, m *member) { m.mustSnapshot(t) }},
		"keeper has compacted, term used twice": {
			writes: 9, thirdLeads: true, onKeeper: func(t *testing.T, m *member) { m.mustSnapshot(t) },
		},
		"leader has compacted":         {writes: 3, onLeader: writeAndCompact},
		"compacted, term used twice":   {writes: 3, thirdLeads: true, onLeader: writeAndCompact},
		"snapshot before keeper's end": {writes: 40, onLeader: writeAndCompact},
		"leader has restored": {writes: 3, onLeader: func(t *testing.T, m *member) {
			m.write(t, "other", 1)
			restoreOwnState(t, m)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			keeper, leader := l.stage(t)
			for range 2 {
				if l.onKeeper != nil { // only the histories show what it has compacted
					leader.write(t, "other", 1)
					keeper.CompareHistory(leader.machine.Root().History())
				}
				wait.Until(t, "the keeper halts", func() bool { return keeper.Halted().IsFork() })
				leader.write(t, "later", 1)
				if !keeper.has("lost-0") || keeper.has("later-0") {
					t.Fatalf("the keeper has the lost write: %t, and a later one: %t", keeper.has("lost-0"), keeper.has("later-0"))
				}
				keeper.stop(t)
				keeper.restart(t)
			}

			keeper.stop(t)
			if err := Recover(keeper.cfg.DataDir, Recovery{Members: []Member{{ID: "self", Address: keeper.cfg.Advertise, Voter: true}}}); err != nil {
				t.Fatal(err)
			}
			keeper.restart(t)
			keeper.waitLeader(t)
			if !keeper.has("lost-0") {
				t.Error("the recovery has not saved the lost write")
			}
		})
	}
}

func TestForkRefusesTheMajoritysState(t *testing.T) {
	t.Parallel()
	keeper, leader := loss{writes: 3, onLeader: func(t *testing.T, m *member) { m.write(t, "other", 10) }}.stage(t)
	// A digest may differ before the leader's entries arrive, or instead of them.
	a := &adapter{machine: keeper.machine, applied: new(waitList), haltChanged: func(*Halt) {}, lastApplied: keeper.adapter.lastApplied}
	err := a.swap(func(*fsm.Root) (io.ReadCloser, error) {
		var state bytes.Buffer
		_, err := leader.machine.Snapshot().WriteTo(&state)
		return io.NopCloser(&state), err
	})
	if err == nil || !a.halt.Load().IsFork() || !keeper.has("lost-0") {
		t.Errorf("swap = %v with the halt %v, want a fork that keeps the state", err, a.halt.Load())
	}
}

func TestOldDiskUnderALeaderLosesNothing(t *testing.T) {
	t.Parallel()
	c := openThree(t)
	follower := c.follower(t)
	c.checkConverged(t)
	old := follower.copyDisk(t)
	c.leader(t).write(t, "later", 5)
	c.checkConverged(t)
	follower.stop(t)
	follower.cfg.DataDir = old
	follower.restart(t)
	c.checkConverged(t)
	for _, m := range c {
		if h := m.Halted(); h != nil {
			t.Errorf("Halted() = %v, want nil", h)
		}
	}
}

func TestRestartAppliesTheLogWithoutALeader(t *testing.T) {
	t.Parallel()
	c := openThree(t)
	c.leader(t).write(t, "key", 2)
	c.checkConverged(t)
	for _, m := range c {
		m.stop(t)
	}
	c[0].restart(t)
	if !c[0].has("key-1") {
		t.Error("a restarted server lacks a write that it had applied")
	}
}
