//go:build linux

package replica

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"trivet/cluster/consensus/logstore"

	"github.com/hashicorp/raft"

	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
	"trivet/test/kit/wait"
)

// stream is Raft's stream layer over plain TCP.
type stream struct{ net.Listener }

func (stream) Dial(address raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	return net.DialTimeout("tcp", string(address), timeout)
}

// A member is a restartable replica.
type member struct {
	*Replica
	machine *fsm.Machine
	cfg     Config
	down    bool
	// events receives all Leadership events once the replica closes.
	events chan []Leadership
}

// running maps IDs to the live replicas of all tests.
var running sync.Map

// queryTerm is an in-process QueryTerm.
func queryTerm(_ context.Context, v Voter) (uint64, error) {
	r, ok := running.Load(v.ID)
	if !ok {
		return 0, errors.New("replica is not running")
	}
	return r.(*Replica).Term(), nil
}

// open starts a replica that is closed when the test ends.
func open(t testing.TB, dir, address string, configure func(*Config)) *member {
	t.Helper()
	var ln net.Listener
	var err error
	wait.Until(t, "the port is free", func() bool {
		ln, err = net.Listen("tcp", address)
		return err == nil
	})
	m := &member{machine: fsm.New(fsm.Options{})}
	m.cfg = Config{
		DataDir: dir, Advertise: ln.Addr().String(), Machine: m.machine, Stream: stream{ln}, NoSync: true, QueryTerm: queryTerm,
		ProbeSuccessor: func(ctx context.Context, v Voter) error {
			_, err := m.cfg.QueryTerm(ctx, v)
			return err
		},
		Logger: slog.New(slog.NewTextHandler(testWriter{t}, &slog.HandlerOptions{Level: slog.LevelError})),
	}
	if configure != nil {
		configure(&m.cfg)
	}
	m.Replica, err = Open(m.cfg)
	if err != nil {
		ln.Close()
		t.Fatal(err)
	}
	running.Store(m.ID(), m.Replica)
	m.collect()
	t.Cleanup(func() { m.stop(t) })
	return m
}

func (m *member) collect() {
	m.events = make(chan []Leadership, 1)
	events, in := m.events, m.Leadership()
	go func() {
		var all []Leadership
		for l := range in {
			all = append(all, l)
		}
		events <- all
	}()
}

// stop closes the replica and returns its leadership events.
func (m *member) stop(t testing.TB) []Leadership {
	t.Helper()
	if m.down {
		return nil
	}
	m.down = true
	running.Delete(m.ID())
	if err := m.Close(); err != nil {
		t.Errorf("close: %v", err)
	}
	return <-m.events
}

// restart starts a stopped replica on its old data and address.
func (m *member) restart(t testing.TB) {
	t.Helper()
	next := open(t, m.cfg.DataDir, m.cfg.Advertise, func(c *Config) {
		c.SnapshotThreshold, c.SnapshotInterval, c.TrailingLogs = m.cfg.SnapshotThreshold, m.cfg.SnapshotInterval, m.cfg.TrailingLogs
	})
	*m = *next
	// m now owns the replica, so disable the cleanup of next.
	next.down = true
	t.Cleanup(func() { m.stop(t) })
}

type testWriter struct{ t testing.TB }

func (w testWriter) Write(p []byte) (int, error) {
	w.t.Logf("%s", p)
	return len(p), nil
}

func bootstrap(t testing.TB, members ...*member) {
	t.Helper()
	var servers []Member
	for _, m := range members {
		servers = append(servers, Member{Voter: true, ID: m.ID(), Address: m.cfg.Advertise})
	}
	for _, m := range members {
		if err := m.Bootstrap(servers); err != nil {
			t.Fatal(err)
		}
	}
}

func (m *member) waitLeader(t testing.TB) {
	t.Helper()
	wait.Until(t, "the replica leads", func() bool { return m.LeaderTerm() != 0 })
}

type testCluster []*member

// leader waits for an established leader that all live replicas recognize.
func (c testCluster) leader(t testing.TB) *member {
	t.Helper()
	var leader *member
	wait.Until(t, "agreed leader", func() bool {
		leader = nil
		for _, m := range c {
			if !m.down && m.LeaderTerm() != 0 && m.IsLeader() {
				leader = m
			}
		}
		for _, m := range c {
			if leader == nil {
				return false
			}
			if id, _ := m.Leader(); !m.down && id != leader.ID() {
				return false
			}
		}
		return true
	})
	return leader
}

func (c testCluster) follower(t testing.TB) *member {
	leader := c.leader(t)
	for _, m := range c {
		if m != leader && !m.down {
			return m
		}
	}
	t.Fatal("no follower runs")
	return nil
}

func (c testCluster) moveLeadership(t testing.TB, to *member) {
	t.Helper()
	wait.Until(t, "leadership has moved", func() bool {
		leader := c.leader(t)
		if leader != to {
			_ = leader.TransferLeadership(to.ID(), to.cfg.Advertise) // the next poll repeats it
		}
		return leader == to
	})
}

// checkConverged waits for all live replicas to reach the leader's revision and
// compares digests.
func (c testCluster) checkConverged(t testing.TB) {
	t.Helper()
	ctx := testContext(t)
	leader := c.leader(t)
	rev, err := leader.ReadRevision(ctx)
	if err != nil {
		t.Fatal(err)
	}
	want := leader.machine.Root()
	for _, m := range c {
		if m.down {
			continue
		}
		if err := m.WaitRevision(ctx, rev); err != nil {
			t.Fatalf("WaitRevision(%d) = %v", rev, err)
		}
		if got := m.machine.Root(); got.Revision() != want.Revision() || got.Digest() != want.Digest() {
			t.Errorf("a replica is at revision %d with digest %x, the leader at %d with %x", got.Revision(), got.Digest(), want.Revision(), want.Digest())
		}
	}
}

// write proposes n commands one by one, so that each has an entry of its own.
func (m *member) write(t testing.TB, prefix string, n int) {
	t.Helper()
	ctx := testContext(t)
	for i := range n {
		res, err := m.Propose(ctx, []*commandv1.Command{put(fmt.Sprintf("%s-%d", prefix, i), []byte("v"))})
		if err != nil || res[0].GetCode() != commandv1.Code_CODE_OK {
			t.Fatalf("write %d: %v, %v", i, res, err)
		}
	}
}

func (m *member) snapshots(t testing.TB) int {
	t.Helper()
	n := 0
	err := filepath.WalkDir(filepath.Join(m.cfg.DataDir, raftDir, "snapshots"), func(path string, _ fs.DirEntry, err error) error {
		if strings.HasSuffix(path, "state.bin") {
			n++
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return n
}

// overwrite sets one key n times, so that the log grows and the state does not.
func (m *member) overwrite(t *testing.T, n, size int) {
	t.Helper()
	for i := range n {
		if _, err := m.Propose(testContext(t), []*commandv1.Command{put("key", make([]byte, size))}); err != nil {
			t.Fatalf("write %d: %v", i, err)
		}
	}
}

// appendUncommitted extends the log of a stopped leader up to index, as the writes that it
// accepted while it was isolated would have.
func (m *member) appendUncommitted(t *testing.T, term, index uint64) {
	t.Helper()
	data, err := proto.Marshal(&commandv1.Entry{Commands: []*commandv1.Command{put("uncommitted", []byte("v"))}})
	if err != nil {
		t.Fatal(err)
	}
	store, err := logstore.Open(logstore.Config{Dir: filepath.Join(m.cfg.DataDir, raftDir), NoSync: true})
	if err != nil {
		t.Fatal(err)
	}
	last, err := store.LastIndex()
	for i := last + 1; i <= index && err == nil; i++ {
		err = store.StoreLog(&raft.Log{Index: i, Term: term, Type: raft.LogCommand, Data: data})
	}
	if err := errors.Join(err, store.Close()); err != nil {
		t.Fatal(err)
	}
}
