//go:build e2e

package replica

import (
	"bytes"
	"fmt"
	"io"
	"log/slog"
	"sync"
	"testing"

	"github.com/hashicorp/raft"
)

// restore makes every server install a snapshot of the leader's state, as a leader of an earlier release does in a restore.
func restore(_ *testing.T, leader *member) error {
	var state bytes.Buffer
	size, err := leader.machine.Snapshot().WriteTo(&state)
	if err != nil {
		return err
	}
	at := leader.Applied()
	meta := &raft.SnapshotMeta{Version: raft.SnapshotVersionMax, Index: at.Index, Term: at.Term, Size: size}
	return leader.raft.Restore(meta, &state, 0)
}

// A restore leaves a hole in the log. A leader that took an older snapshot for its latest could
// not name the entry before the hole, and would never replicate again.
func TestSnapshotOvertakenByRestore(t *testing.T) {
	captured, resume := make(chan struct{}), make(chan struct{})
	holdSnapshot := sync.OnceFunc(func() {
		close(captured)
		<-resume
	})
	logger := slog.New(slog.NewTextHandler(io.Discard, &slog.HandlerOptions{ReplaceAttr: func(_ []string, a slog.Attr) slog.Attr {
		if a.Key == slog.MessageKey && a.Value.String() == "starting snapshot up to" {
			holdSnapshot()
		}
		return a
	}}))
	c := newTestCluster(t, func(c *Config) { c.Logger = logger })
	leader := c.leader(t)
	leader.write(t, "before", 3)
	taken := make(chan error, 1)
	go func() { taken <- leader.Snapshot() }()
	select {
	case <-captured:
	case err := <-taken:
		t.Fatalf("Snapshot() = %v without the log record that holds it", err)
	}

	// This follower needs the restored snapshot only after the older one has ended.
	behind := c.follower(t)
	behind.stop(t)
	err := restore(t, leader)
	close(resume)
	if err != nil {
		t.Fatal(err)
	}
	if err := <-taken; err == nil {
		t.Error("a snapshot of the state before the restore was stored after it")
	}
	behind.restart(t)
	leader.write(t, "after", 1)
	c.checkConverged(t)
}

func TestUncommittedEntriesPastASnapshot(t *testing.T) {
	compact := func(_ *testing.T, leader *member) error { return leader.Snapshot() }
	for _, tc := range []struct {
		name     string
		snapshot func(*testing.T, *member) error
		excess   uint64 // of the old leader's log over the snapshot
	}{{"restore", restore, 0}, {"restore", restore, 5}, {"compaction", compact, 5}} {
		t.Run(fmt.Sprintf("%s+%d", tc.name, tc.excess), func(t *testing.T) {
			c := newTestCluster(t, func(c *Config) { c.TrailingLogs = 2 })
			old := c.leader(t)
			old.write(t, "before", 3)
			term := old.Term()
			old.stop(t)
			leader := c.leader(t)
			leader.write(t, "during", 5)
			if err := tc.snapshot(t, leader); err != nil {
				t.Fatal(err)
			}
			snapshots, err := leader.Replica.snapshots.List()
			if err != nil {
				t.Fatal(err)
			}
			old.appendUncommitted(t, term, snapshots[0].Index+tc.excess)
			leader.write(t, "after", 1)
			// A new term discards the request that the leader has been resending since before the snapshot.
			c.moveLeadership(t, c.follower(t))
			c.moveLeadership(t, leader)

			old.restart(t)
			c.checkConverged(t)
			// As a leader, it would pass on any entry that it still has.
			for i := uint64(1); i <= snapshots[0].Index+tc.excess; i++ {
				if l := new(raft.Log); old.log.GetLog(i, l) == nil && bytes.Contains(l.Data, []byte("uncommitted")) {
					t.Errorf("uncommitted entry %d remains in the log", i)
				}
			}
		})
	}
}
