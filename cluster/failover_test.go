//go:build e2e

package cluster_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"trivet/cluster/consensus/engine"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/clustertest"
	"trivet/test/kit/errtest"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// transferLeadership moves leadership to any other server and waits for the result.
func transferLeadership(t *testing.T, c *clustertest.Cluster) {
	t.Helper()
	old := c.Leader()
	op := operatorsvc.NewOperatorClient(c.Conn(old, pki.RoleOperator, "op"))
	wait.Until(t, "leadership transfer succeeds", func() bool {
		_, err := op.TransferLeadership(testContext(t), new(operatorv1.TransferLeadershipRequest))
		return err == nil
	})
	wait.Until(t, "leader changes", func() bool { return c.Leader() != old })
}

// Half of the writers number and retry their own requests. The rest rely on their
// server to do so.
func TestExactlyOnceAcrossFailovers(t *testing.T) {
	needs.Proof(t)
	c := clustertest.Start(t, 3, nil)
	ctx := testContext(t)
	ops := operators(c)
	const writers = 64
	type write struct {
		key      string
		revision uint64
	}
	var (
		mu    sync.Mutex
		acked []write
		count atomic.Int64
		stop  = make(chan struct{})
		wg    sync.WaitGroup
	)
	for w := range writers {
		wg.Go(func() {
			for i := 1; ; i++ {
				select {
				case <-stop:
					return
				default:
				}
				key := fmt.Sprintf("w%d-%d", w, i)
				rev, err := writeOnce(ctx, ops, w, i, key)
				if err != nil {
					t.Errorf("write %s: %v", key, err)
					return
				}
				mu.Lock()
				acked = append(acked, write{key, rev})
				mu.Unlock()
				count.Add(1)
			}
		})
	}
	for range 5 {
		before := count.Load()
		wait.Until(t, "writers make progress", func() bool { return count.Load() >= before+2*writers })
		transferLeadership(t, c)
	}
	close(stop)
	wg.Wait()
	t.Logf("%d writes were acknowledged", len(acked))
	reader := ops[0]
	lin := metadata.AppendToOutgoingContext(ctx, engine.MetaConsistency, "linearizable")
	if _, err := reader.GetConfig(lin, &operatorv1.GetConfigRequest{Key: acked[len(acked)-1].key}); err != nil {
		t.Fatal(err)
	}
	seen := make(map[uint64]string)
	for _, w := range acked {
		got, err := reader.GetConfig(metadata.AppendToOutgoingContext(ctx, engine.MetaConsistency, "stale"), &operatorv1.GetConfigRequest{Key: w.key})
		if err != nil {
			t.Fatalf("acknowledged write %s was lost: %v", w.key, err)
		}
		// Applying the write twice would have changed the revision.
		if got.GetModifyRevision() != w.revision {
			t.Errorf("%s was acknowledged at revision %d and is at %d", w.key, w.revision, got.GetModifyRevision())
		}
		if other, dup := seen[w.revision]; dup {
			t.Errorf("%s and %s have the same revision %d", w.key, other, w.revision)
		}
		seen[w.revision] = w.key
	}
	c.CheckDigests()
}

// writeOnce writes key exactly once. Odd writers number their requests, which lets
// them retry on other servers.
func writeOnce(ctx context.Context, ops []operatorsvc.OperatorClient, writer, n int, key string) (uint64, error) {
	req := &operatorv1.PutConfigRequest{Key: key, Value: []byte(key)}
	if writer%2 == 0 {
		put, err := ops[(writer+n)%len(ops)].PutConfig(ctx, req)
		return put.GetRevision(), err
	}
	numbered := metadata.AppendToOutgoingContext(ctx, engine.MetaRequest, fmt.Sprintf("w%d/%d/%d", writer, n, n))
	var err error
	for try := range 10 {
		// A short timeout makes retries overlap with attempts still in flight.
		actx, cancel := context.WithTimeout(numbered, time.Duration(try+1)*300*time.Millisecond)
		var put *operatorv1.PutConfigResponse
		put, err = ops[(writer+n+try)%len(ops)].PutConfig(actx, req)
		cancel()
		if err == nil {
			return put.GetRevision(), nil
		}
	}
	return 0, err
}

// keepAlive calls Remain twice a second until stop, which returns the first error.
func keepAlive(ctx context.Context, m managersvc.ManagerClient, s *manager.SessionInfo) (stop func() error) {
	ctx, cancel := context.WithCancel(ctx)
	out := make(chan error, 1)
	go func() {
		tick := time.NewTicker(500 * time.Millisecond)
		defer tick.Stop()
		for {
			if _, err := m.Remain(ctx, &manager.RemainRequest{Session: s}); err != nil && ctx.Err() == nil {
				out <- err
				return
			}
			select {
			case <-tick.C:
			case <-ctx.Done():
				out <- nil
				return
			}
		}
	}()
	return func() error { cancel(); return <-out }
}

// A session with a 2s expiry survives five transfers and a leader shutdown, then
// expires once its keepalives stop.
func TestSessionsSurviveFailovers(t *testing.T) {
	needs.Proof(t)
	f := newFixture(t, 3, shortLimits)
	// The node's stream is on this server.
	survivor := f.Servers[0]
	node := f.manager(0, pki.RoleNode, "node-1")
	alice := f.manager(0, pki.RoleClient, "alice")
	sess := f.arriveClient(alice, "alice")
	agents, err := alice.WatchAgents(f.ctx, sess)
	must(t, err)
	first, err := agents.Recv()
	must(t, err)
	if len(first.GetAgents()) != 0 {
		t.Fatalf("initial snapshot = %v, want no agents", first)
	}
	info := f.agentInfo()
	info.PodUid, info.Version = "", "2.10.0" // this version reports no pod UID
	agent, err := node.ArriveAsAgent(f.ctx, info)
	must(t, err)
	// Calling WatchDial selects the short expiry period.
	dials, err := node.WatchDial(f.ctx, agent)
	must(t, err)
	_, err = dials.Header()
	must(t, err)
	stop := keepAlive(f.ctx, node, agent)

	snapshots := make(chan int, 64)
	watchEnd := make(chan error, 1)
	go func() {
		for {
			m, err := agents.Recv()
			if err != nil {
				watchEnd <- err
				return
			}
			snapshots <- len(m.GetAgents())
		}
	}()
	wantAgents := func(want int) {
		t.Helper()
		select {
		case n := <-snapshots:
			if n != want {
				t.Fatalf("snapshot has %d agents, want %d", n, want)
			}
		case err := <-watchEnd:
			t.Fatalf("watch ended while waiting for %d agents: %v", want, err)
		}
	}
	wantAgents(1)
	for range 5 {
		transferLeadership(t, f.Cluster)
	}
	// Do not stop the server that holds the streams.
	for f.Leader() == survivor {
		transferLeadership(t, f.Cluster)
	}
	stopped := f.Leader()
	f.Stop(stopped)
	f.Leader()
	status, err := operatorsvc.NewOperatorClient(f.Conn(survivor, pki.RoleOperator, "op")).Status(f.ctx, new(operatorv1.StatusRequest))
	must(t, err)
	if term := status.GetTerm(); term < 7 {
		t.Errorf("term = %d, want at least 7", term)
	}
	// Outlast the full expiry period that the new leader granted.
	settled := time.NewTimer(3 * time.Second)
	defer settled.Stop()
	select {
	case n := <-snapshots:
		t.Errorf("unexpected snapshot with %d agents", n)
	case err := <-watchEnd:
		t.Fatalf("the watch ended: %v", err)
	case <-settled.C:
	}
	if err := stop(); err != nil {
		t.Errorf("Remain: %v", err)
	}
	silent := time.Now()
	wantAgents(0)
	if took := time.Since(silent); took < time.Second {
		t.Errorf("session expired only %s after its last keepalive", took)
	}
	if _, err := node.Remain(f.ctx, &manager.RemainRequest{Session: agent}); errs.Code(err) != codes.NotFound {
		t.Errorf("Remain of the expired session: %v, want NotFound", err)
	}
	f.Restart(stopped)
	f.CheckDigests()
}

// Some Telepresence versions shut down when Remain fails, so the server holds it
// until there is a leader.
func TestRemainIsHeldWithoutALeader(t *testing.T) {
	f := newFixture(t, 3)
	survivor := f.Followers()[0]
	m := managersvc.NewManagerClient(f.Conn(survivor, pki.RoleClient, "alice"))
	sess := f.arriveClient(m, "alice")
	var down []*clustertest.Member
	for _, s := range f.Servers {
		if s != survivor {
			down = append(down, s)
		}
	}
	for _, s := range down {
		f.Stop(s)
	}
	wait.Until(t, "survivor becomes unready", func() bool { return !survivor.Server.Ready() })
	out := make(chan error, 1)
	go func() {
		_, err := m.Remain(f.ctx, &manager.RemainRequest{Session: sess})
		out <- err
	}()
	// A write times out, but the earlier Remain keeps waiting.
	op := operatorsvc.NewOperatorClient(f.Conn(survivor, pki.RoleOperator, "op"))
	_, err := op.PutConfig(f.ctx, &operatorv1.PutConfigRequest{Key: "k"})
	if errs.Code(err) != codes.Unavailable || errs.Reason(err) != "NO_LEADER" {
		t.Errorf("a write without a leader: %v (%s), want NO_LEADER", err, errs.Reason(err))
	}
	select {
	case err := <-out:
		t.Fatalf("Remain() returned without a leader: %v", err)
	default:
	}
	// Diagnostics and stale reads still work.
	if st, err := op.Status(f.ctx, new(operatorv1.StatusRequest)); err != nil || st.GetLeader() != "" || st.GetReady() {
		t.Errorf("status: %v, %v", st, err)
	}
	if _, err := op.ListSessions(metadata.AppendToOutgoingContext(f.ctx, engine.MetaConsistency, "stale"), new(operatorv1.ListSessionsRequest)); err != nil {
		t.Errorf("a stale read: %v", err)
	}
	f.Restart(down[0])
	if err := <-out; err != nil {
		t.Errorf("Remain() after recovery: %v", err)
	}
	f.Restart(down[1])
	f.CheckDigests()
}

func TestFollowerWatchesSurviveFailover(t *testing.T) {
	f := newFixture(t, 3)
	at := f.Followers()[0]
	m := managersvc.NewManagerClient(f.Conn(at, pki.RoleClient, "alice"))
	sess := f.arriveClient(m, "alice")
	f.arriveAgent(f.manager(0, pki.RoleNode, "node-1"))
	watch, err := m.WatchIntercepts(f.ctx, sess)
	must(t, err)
	if first, err := watch.Recv(); err != nil || len(first.GetIntercepts()) != 0 {
		t.Fatalf("first message: %v, %v", first, err)
	}
	elsewhere := func() managersvc.ManagerClient {
		return managersvc.NewManagerClient(f.Conn(f.Leader(), pki.RoleClient, "alice"))
	}
	waitFor := func(want string) {
		t.Helper()
		for {
			got, err := watch.Recv()
			if err != nil {
				t.Fatalf("the watch ended while waiting for %q: %v", want, err)
			}
			if want == "" && len(got.GetIntercepts()) == 0 {
				return
			}
			if len(got.GetIntercepts()) == 1 && got.GetIntercepts()[0].GetSpec().GetName() == want {
				return
			}
		}
	}
	create := func(name string) {
		t.Helper()
		_, err := elsewhere().CreateIntercept(f.ctx, &manager.CreateInterceptRequest{Session: sess, InterceptSpec: spec(name)})
		must(t, err)
		waitFor(name)
		_, err = elsewhere().RemoveIntercept(f.ctx, &manager.RemoveInterceptRequest2{Session: sess, Name: name})
		must(t, err)
		waitFor("")
	}
	create("through-the-first")
	for f.Leader() == at || f.Leader() == f.Servers[0] {
		transferLeadership(t, f.Cluster)
		if f.Leader() == at {
			continue
		}
		create("through-another")
		break
	}
	if leader := f.Leader(); leader != at {
		f.Stop(leader)
		defer func() {
			f.Restart(leader)
			f.CheckDigests()
		}()
	}
	f.Leader()
	create("after-a-stop")
}

func TestShutdownTransfersLeadership(t *testing.T) {
	c := clustertest.Start(t, 3, nil)
	ctx := testContext(t)
	old, others := c.Leader(), c.Followers()
	op := operatorsvc.NewOperatorClient(c.Conn(others[0], pki.RoleOperator, "op"))
	before, err := op.Status(ctx, new(operatorv1.StatusRequest))
	if err != nil {
		t.Fatal(err)
	}
	// Streams on the leader end with a reason.
	m := managersvc.NewManagerClient(c.Conn(old, pki.RoleOperator, "op"))
	stream, err := m.WatchIntercepts(ctx, new(manager.SessionInfo))
	if err != nil {
		t.Fatal(err)
	}
	if _, err := stream.Recv(); err != nil {
		t.Fatal(err)
	}
	ended := make(chan error, 1)
	go func() {
		for {
			if _, err := stream.Recv(); err != nil {
				ended <- err
				return
			}
		}
	}()
	c.Stop(old)
	if err := <-ended; errors.Is(err, io.EOF) || !errtest.Is(err, "UNAVAILABLE: shutting down") {
		t.Errorf("the stream ended with %v (%s), want UNAVAILABLE: shutting down", err, errs.Reason(err))
	}
	if _, err := op.PutConfig(ctx, &operatorv1.PutConfigRequest{Key: "k"}); err != nil {
		t.Error(err)
	}
	after, err := op.Status(ctx, new(operatorv1.StatusRequest))
	if err != nil {
		t.Fatal(err)
	}
	if after.GetTerm() != before.GetTerm()+1 {
		t.Errorf("the term went from %d to %d, want one election", before.GetTerm(), after.GetTerm())
	}
	for _, s := range others {
		if n := s.Server.Elections(); n != 0 {
			t.Errorf("%s started %d death watch elections, want 0", s.Name, n)
		}
	}
	c.Restart(old)
	c.CheckDigests()
}

// After the leader's actors fail, another server takes over. A single server
// restarts them instead.
func TestLeaderActorFailure(t *testing.T) {
	t.Run("three servers", func(t *testing.T) {
		c := clustertest.Start(t, 3, nil)
		old := c.Leader()
		wait.Until(t, "another server leads", func() bool {
			if c.Leader() != old {
				return true
			}
			// Repeat, because a failure is ignored until the actors have started.
			old.Server.Escalate(errors.New("injected failure"))
			return false
		})
		c.CheckDigests()
	})
	t.Run("all three", func(t *testing.T) {
		c := clustertest.Start(t, 3, nil)
		first := c.Leader().Server.Replica().Term()
		// Each server leads once, and the last one stays.
		wait.Until(t, "the leader has no better successor", func() bool {
			leader := c.Leader().Server
			leader.Escalate(errors.New("injected failure"))
			return !slices.ContainsFunc(c.Servers, func(m *clustertest.Member) bool { return !m.Server.HitBug() }) && leader.Decide().Successor == ""
		})
		if n := c.Leader().Server.Replica().Term() - first; n > 3 {
			t.Errorf("%d elections, want at most one for each server", n)
		}
	})
	t.Run("one server", func(t *testing.T) {
		f := newFixture(t, 1)
		m := f.manager(0, pki.RoleClient, "alice")
		sess := f.arriveClient(m, "alice")
		for range 2 {
			f.Servers[0].Server.Escalate(errors.New("injected failure"))
			// The keepalive needs the actors.
			if _, err := m.Remain(f.ctx, &manager.RemainRequest{Session: sess}); err != nil {
				t.Error(err)
			}
		}
		f.CheckDigests()
	})
}

func TestRestartedServerIsUnreadyUntilCaughtUp(t *testing.T) {
	c := clustertest.Start(t, 3, nil)
	ctx := testContext(t)
	op := operatorsvc.NewOperatorClient(c.Conn(c.Leader(), pki.RoleOperator, "op"))
	follower := c.Followers()[0]
	c.Stop(follower)
	// The leader's replication backoff grows while these writes fail to reach the follower.
	// They are concurrent so that they share the flushes of a slow disk.
	var writers errgroup.Group
	for range 20 {
		writers.Go(func() error {
			for range 50 {
				if _, err := op.PutConfig(ctx, &operatorv1.PutConfigRequest{Key: "k"}); err != nil {
					return err
				}
			}
			return nil
		})
	}
	must(t, writers.Wait())
	last, err := op.PutConfig(ctx, &operatorv1.PutConfigRequest{Key: "k"})
	must(t, err)
	want := last.GetRevision()
	c.Restart(follower)
	wait.Until(t, "restarted server is ready", follower.Server.Ready)
	if got := follower.Server.Root().Revision(); got < want {
		t.Errorf("server is ready at revision %d, want at least %d", got, want)
	}
}
