//go:build e2e

package replica

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
	"trivet/test/kit/wait"
)

func TestOneVoterWritesReadsAndRestarts(t *testing.T) {
	m := startSingle(t, nil)
	if m.HasState() {
		t.Error("HasState() = true for a new directory")
	}
	ctx := testContext(t)
	m.write(t, "k", 20)
	rev, err := m.ReadRevision(ctx)
	if err != nil || rev != 20 {
		t.Fatalf("read revision %d, %v; want 20", rev, err)
	}
	id, digest := m.ID(), m.machine.Root().Digest()
	events := m.stop(t)
	if len(events) == 0 || !events[0].Established || events[0].Term == 0 {
		t.Errorf("leadership events = %v, want an established term", events)
	}
	m.restart(t)
	m.waitLeader(t)
	if !m.HasState() || m.ID() != id {
		t.Errorf("after a restart: has state %v, id %s; want the same server, %s", m.HasState(), m.ID(), id)
	}
	if err := m.WaitRevision(ctx, rev); err != nil {
		t.Fatal(err)
	}
	if got := m.machine.Root().Digest(); got != digest {
		t.Errorf("after a restart the digest is %x, want %x", got, digest)
	}
}

// A read must neither write to the log nor wait for the commit index, which may
// refer to an entry that the state machine never sees.
func TestReadsOnAQuietLeaderWriteNothing(t *testing.T) {
	c := newTestCluster(t, nil)
	leader := c.leader(t)
	ctx := testContext(t)
	before := leader.raft.LastIndex()
	var wg sync.WaitGroup
	for range 64 {
		wg.Go(func() {
			if rev, err := leader.ReadRevision(ctx); err != nil || rev != 0 {
				t.Errorf("read revision %d, %v; want 0", rev, err)
			}
		})
	}
	wg.Wait()
	if after := leader.raft.LastIndex(); after != before {
		t.Errorf("the log grew from %d to %d", before, after)
	}
	leader.write(t, "k", 1)
	if rev, err := leader.ReadRevision(ctx); err != nil || rev != 1 {
		t.Errorf("after a write: revision %d, %v; want 1", rev, err)
	}
}

func TestFollowerReturnsErrNotLeader(t *testing.T) {
	c := newTestCluster(t, nil)
	f := c.follower(t)
	ctx := testContext(t)
	if _, err := f.Propose(ctx, []*commandv1.Command{put("k", nil)}); !errors.Is(err, ErrNotLeader) {
		t.Errorf("propose: %v, want ErrNotLeader", err)
	}
	if _, err := f.ReadRevision(ctx); !errors.Is(err, ErrNotLeader) {
		t.Errorf("read: %v, want ErrNotLeader", err)
	}
	if f.LeaderTerm() != 0 || f.IsLeader() {
		t.Error("follower reports leadership")
	}
}

func TestConcurrentWritersShareEntries(t *testing.T) {
	m := startSingle(t, func(c *Config) { c.NoSync = false })
	ctx := testContext(t)
	const writers, each = 64, 20
	var wg sync.WaitGroup
	for range writers {
		wg.Go(func() {
			for range each {
				if _, err := m.Propose(ctx, []*commandv1.Command{put("k", []byte("v"))}); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	wg.Wait()
	st := m.Stats()
	if st.Commands != writers*each || st.Refused != 0 {
		t.Errorf("stats %+v, want %d commands, none refused", st, writers*each)
	}
	if st.Entries > st.Commands/2 {
		t.Errorf("%d commands took %d entries, want at most half as many", st.Commands, st.Entries)
	}
	if rev := m.machine.Root().Revision(); rev != writers*each {
		t.Errorf("the state is at revision %d, want %d", rev, writers*each)
	}
}

func TestSnapshotAndRestart(t *testing.T) {
	m := startSingle(t, func(c *Config) { c.TrailingLogs, c.SnapshotThreshold = 4, 16 })
	m.write(t, "k", 50)
	if err := m.Snapshot(); err != nil {
		t.Fatal(err)
	}
	if err := m.Snapshot(); err != nil {
		t.Errorf("a second snapshot, with nothing new: %v", err)
	}
	m.write(t, "after", 3)
	digest := m.machine.Root().Digest()
	m.stop(t)
	if m.snapshots(t) == 0 {
		t.Fatal("there is no snapshot")
	}
	m.restart(t)
	m.waitLeader(t)
	if err := m.WaitRevision(testContext(t), 53); err != nil {
		t.Fatal(err)
	}
	if got := m.machine.Root().Digest(); got != digest {
		t.Errorf("after a restart from a snapshot the digest is %x, want %x", got, digest)
	}
	m.write(t, "again", 1)
	if rev, err := m.ReadRevision(testContext(t)); err != nil || rev != 54 {
		t.Errorf("read revision %d, %v; want 54", rev, err)
	}
}

func TestFollowerThatWasDownGetsASnapshot(t *testing.T) {
	c := newTestCluster(t, func(c *Config) { c.TrailingLogs, c.SnapshotThreshold = 8, 16 })
	f := c.follower(t)
	f.stop(t)
	leader := c.leader(t)
	leader.write(t, "k", 100)
	if err := leader.Snapshot(); err != nil {
		t.Fatal(err)
	}
	if n := f.snapshots(t); n != 0 {
		t.Fatalf("the follower has %d snapshots before it is back", n)
	}
	f.restart(t)
	c.checkConverged(t)
	if f.snapshots(t) == 0 {
		t.Error("the follower caught up without a snapshot: the test proves nothing")
	}
	// The restored follower can become leader.
	leader = c.leader(t)
	if err := leader.TransferLeadership(f.ID(), f.cfg.Advertise); err != nil {
		t.Fatal(err)
	}
	wait.Until(t, "the restored follower leads", func() bool { return c.leader(t) == f })
	f.write(t, "new", 5)
	c.checkConverged(t)
}

func TestLeadershipEventsAlternateThroughTransfers(t *testing.T) {
	c := newTestCluster(t, nil)
	for range 6 {
		leader := c.leader(t)
		if err := leader.TransferLeadership("", ""); err != nil {
			t.Fatal(err)
		}
		wait.Until(t, "another leader", func() bool { return c.leader(t) != leader })
	}
	c.checkConverged(t)
	seen := make(map[uint64]int)
	for i, m := range c {
		events := m.stop(t)
		var term uint64
		for _, e := range events {
			switch {
			case e.Established && (term != 0 || e.Term == 0):
				t.Errorf("replica %d: term %d begins while %d has not ended: %v", i, e.Term, term, events)
			case !e.Established && e.Term != term:
				t.Errorf("replica %d: term %d ends while %d is on: %v", i, e.Term, term, events)
			}
			term = 0
			if e.Established {
				term = e.Term
				seen[term]++
			}
		}
	}
	for term, n := range seen {
		if n > 1 {
			t.Errorf("term %d was established %d times", term, n)
		}
	}
	if len(seen) < 7 {
		t.Errorf("terms %v were established, want at least 7 of them", seen)
	}
}

func TestLeaderWithoutQuorumDoesNotAnswer(t *testing.T) {
	c := newTestCluster(t, nil)
	leader := c.leader(t)
	leader.write(t, "k", 1)
	for _, m := range c {
		if m != leader {
			m.stop(t)
		}
	}
	ctx := testContext(t)
	_, werr := leader.Propose(ctx, []*commandv1.Command{put("lost", nil)})
	if !errors.Is(werr, ErrUnknownOutcome) && !errors.Is(werr, ErrNotLeader) {
		t.Errorf("write: %v, want ErrUnknownOutcome", werr)
	}
	if _, err := leader.ReadRevision(ctx); !errors.Is(err, ErrNotLeader) {
		t.Errorf("read: %v, want ErrNotLeader", err)
	}
	wait.Until(t, "leader steps down", func() bool { return leader.LeaderTerm() == 0 })
	if since := time.Since(leader.LastContact()); since < 0 || since > testTimeout {
		t.Errorf("last contact was %s ago", since)
	}
}

func TestElectNowAfterTheLeaderIsGone(t *testing.T) {
	c := newTestCluster(t, func(c *Config) { c.Multiplier = 4 })
	old := c.leader(t)
	old.write(t, "k", 5)
	changed := make(chan struct{}, 64)
	next := c.follower(t)
	// A candidate that lacks the last write cannot win.
	c.checkConverged(t)
	defer next.WatchLeader(func() {
		select {
		case changed <- struct{}{}:
		default:
		}
	})()
	old.stop(t)
	if err := next.ElectNow(); err != nil {
		t.Fatal(err)
	}
	// Left to its timer, the server would remain a follower for another two seconds.
	if next.raft.State() == raft.Follower {
		t.Error("ElectNow started no election")
	}
	next.waitLeader(t)
	select {
	case <-changed:
	default:
		t.Error("the change of leader was not observed")
	}
	next.write(t, "after", 1)
	c.checkConverged(t)
}

func TestDeferElections(t *testing.T) {
	// Long timeouts tolerate pauses on a busy machine.
	c := newTestCluster(t, func(c *Config) { c.Multiplier = 2 })
	for round := range 3 {
		old := c.leader(t)
		old.write(t, "k", 2)
		c.checkConverged(t)
		var others []*member
		for _, m := range c {
			if m != old {
				others = append(others, m)
				m.stop(t)
			}
		}
		wait.Until(t, "leader steps down", func() bool {
			id, _ := old.Leader()
			return id == "" && !old.IsLeader()
		})
		if err := old.DeferElections(true); err != nil {
			t.Fatal(err)
		}
		for _, m := range others {
			m.restart(t)
		}
		if next := c.leader(t); next == old {
			t.Errorf("round %d: the deferring replica won", round)
		}
		if err := old.DeferElections(false); err != nil {
			t.Fatal(err)
		}
		c.checkConverged(t)
	}
	// A leader is still elected if all replicas defer.
	for _, m := range c {
		if err := m.DeferElections(true); err != nil {
			t.Fatal(err)
		}
	}
	c.leader(t).stop(t)
	c.leader(t).write(t, "k", 1)
}

func TestCloseUnblocksCalls(t *testing.T) {
	c := newTestCluster(t, nil)
	leader := c.leader(t)
	ctx := testContext(t)
	var wg sync.WaitGroup
	started := make(chan struct{}, 64)
	for range 64 {
		wg.Go(func() {
			for {
				_, err := leader.Propose(ctx, []*commandv1.Command{put("k", nil)})
				select {
				case started <- struct{}{}:
				default:
				}
				switch {
				case err == nil:
				case errors.Is(err, ErrUnknownOutcome), errors.Is(err, ErrClosed), errors.Is(err, ErrNotLeader):
					return
				default:
					t.Errorf("a proposal ended with %v", err)
					return
				}
			}
		})
		wg.Go(func() {
			for {
				_, err := leader.ReadRevision(ctx)
				switch {
				case err == nil:
				case errors.Is(err, ErrClosed), errors.Is(err, ErrNotLeader):
					return
				default:
					t.Errorf("a read ended with %v", err)
					return
				}
			}
		})
	}
	<-started
	leader.stop(t)
	wg.Wait()
	if ctx.Err() != nil {
		t.Error("a call blocked until the test timeout")
	}
	c.checkConverged(t)
}

func TestUndecodableEntryHalts(t *testing.T) {
	m := startSingle(t, nil)
	m.write(t, "k", 1)
	m.raft.Apply([]byte{0xff, 0xff}, time.Second)
	for range 2 {
		wait.Until(t, "the replica halts and stops leading", func() bool { return m.Halted() != nil && m.LeaderTerm() == 0 })
		if _, err := m.Propose(testContext(t), []*commandv1.Command{put("after", nil)}); !errors.Is(err, ErrNotLeader) {
			t.Errorf("Propose() = %v, want ErrNotLeader", err)
		}
		if rev := m.machine.Root().Revision(); rev != 1 || m.Snapshot() == nil || len(m.Fatal()) > 0 {
			t.Errorf("revision = %d, want 1, no snapshot and no fatal error", rev)
		}
		m.stop(t)
		m.restart(t)
	}
}

func TestEntryOfANewerVersionHalts(t *testing.T) {
	m := startSingle(t, nil)
	m.write(t, "k", 1)
	newer := put("k", nil)
	newer.Version = fsm.CommandVersion + 1
	m.raft.Apply(entry(t, newer), time.Second)
	wait.Until(t, "the replica halts", func() bool { return m.Halted() != nil })
	if h := m.Halted(); !strings.Contains(h.Error(), "upgrade this server") || len(m.Fatal()) > 0 {
		t.Errorf("Halted() = %v, want the advice to upgrade, and no fatal error", h)
	}
	ctx, cancel := context.WithCancel(testContext(t))
	out := make(chan error, 1)
	go func() {
		_, err := m.Propose(ctx, []*commandv1.Command{put("after", nil)})
		out <- err
	}()
	m.stop(t)
	if err := <-out; err == nil {
		t.Error("a write after the bad entry was acknowledged")
	}
	cancel()
	if rev := m.machine.Root().Revision(); rev != 1 {
		t.Errorf("revision = %d, want 1", rev)
	}
}

func TestWipedDataDirectoryIsRefused(t *testing.T) {
	for name, c := range map[string]struct {
		wipe string
		want string
	}{
		"missing Raft state": {raftDir, "Raft state is missing"},
		"missing ID":         {idFile, "server-id"},
	} {
		t.Run(name, func(t *testing.T) {
			m := startSingle(t, nil)
			m.write(t, "k", 1)
			m.stop(t)
			if err := os.RemoveAll(filepath.Join(m.cfg.DataDir, c.wipe)); err != nil {
				t.Fatal(err)
			}
			_, err := Open(m.cfg)
			if !errors.Is(err, ErrForeignData) || !strings.Contains(err.Error(), c.want) {
				t.Errorf("Open() = %v, want ErrForeignData containing %q", err, c.want)
			}
			// The failed Open must not have recreated anything.
			if _, err := Open(m.cfg); !errors.Is(err, ErrForeignData) {
				t.Errorf("the second time: %v, want ErrForeignData", err)
			}
		})
	}
}

func TestSecondProcessOnTheSameDirectoryIsRefused(t *testing.T) {
	m := startSingle(t, nil)
	cfg := m.cfg
	cfg.Machine = fsm.New(fsm.Options{})
	_, err := Open(cfg)
	if err == nil || !strings.Contains(err.Error(), "another process has it open") {
		t.Fatalf("Open() = %v, want an in-use error", err)
	}
	m.write(t, "k", 1)
}

func TestBootstrapIsIdempotent(t *testing.T) {
	m := startSingle(t, nil)
	before := m.Servers()
	if err := m.Bootstrap([]Member{{Voter: true, ID: "other", Address: "127.0.0.1:1"}}); err != nil {
		t.Errorf("bootstrap where state exists: %v", err)
	}
	after := m.Servers()
	if len(after) != 1 || after[0] != before[0] {
		t.Errorf("the configuration went from %v to %v", before, after)
	}
}
