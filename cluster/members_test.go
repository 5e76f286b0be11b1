//go:build e2e

package cluster_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"trivet/client"
	"trivet/cluster/consensus/replica"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/health"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/clustertest"
	"trivet/test/kit/errtest"
	"trivet/test/kit/wait"
)

// startWriters writes continuously until stop, which returns the number of
// acknowledged writes.
func startWriters(ctx context.Context, t *testing.T, ops []operatorsvc.OperatorClient) (stop func() int64) {
	t.Helper()
	ctx, cancel := context.WithCancel(ctx)
	t.Cleanup(cancel)
	var n atomic.Int64
	done := make(chan struct{})
	var wg sync.WaitGroup
	for w := range 4 {
		wg.Go(func() {
			for i := 0; ; i++ {
				select {
				case <-done:
					return
				default:
				}
				if ctx.Err() != nil {
					return
				}
				if _, err := ops[w%len(ops)].PutConfig(ctx, &operatorv1.PutConfigRequest{Key: fmt.Sprint("w", w), Value: fmt.Append(nil, i)}); err != nil {
					t.Errorf("write %d of %d: %v", i, w, err)
					return
				}
				n.Add(1)
			}
		})
	}
	return func() int64 { close(done); wg.Wait(); return n.Load() }
}

func operatorsOf(c *clustertest.Cluster, members []*clustertest.Member) []operatorsvc.OperatorClient {
	var out []operatorsvc.OperatorClient
	for _, m := range members {
		out = append(out, operatorsvc.NewOperatorClient(c.Conn(m, pki.RoleOperator, "op")))
	}
	return out
}

func voters(t *testing.T, m *clustertest.Member) map[string]bool {
	t.Helper()
	out := make(map[string]bool)
	list := m.Server.Replica().Members()
	for _, x := range list {
		if x.Voter {
			out[x.ID] = true
		}
	}
	return out
}

func TestJoinAndRemoveUnderLoad(t *testing.T) {
	c := clustertest.Start(t, 3, nil)
	ctx := testContext(t)
	old := c.Leader()
	stop := startWriters(ctx, t, operatorsOf(c, c.Followers()))
	joined := c.Join("server-4")
	wait.Until(t, "new server is a voter", func() bool { return voters(t, c.Servers[0])[joined.Server.ID()] })
	// Remove the leader by way of the new server.
	if now := c.Leader(); now != old {
		t.Logf("leadership moved to %s, so a follower is removed", now.Name)
	}
	admin := joined.Server.Members()
	peer, err := admin.RemovePeer(ctx, old.Name, false)
	if err != nil || peer.GetId() != old.Server.ID() {
		t.Fatalf("remove the leader: %v, %v", peer, err)
	}
	wait.Until(t, "removed server reports its removal", func() bool {
		for _, x := range old.Server.Checks() {
			if x.Name == "membership" && x.Level == health.Critical && strings.Contains(x.Message, "removed") {
				return !old.Server.Ready()
			}
		}
		return false
	})
	if got := voters(t, joined); len(got) != 3 || got[old.Server.ID()] {
		t.Errorf("unexpected voters: %v", got)
	}
	if n := stop(); n == 0 {
		t.Error("no write was acknowledged")
	}
	c.Stop(old)
	c.Forget(old)
	c.CheckDigests()
}

func TestReplaceServerUnderLoad(t *testing.T) {
	c := clustertest.Start(t, 3, nil)
	ctx := testContext(t)
	dead := c.Followers()[0]
	id := dead.Server.ID()
	wait.Until(t, "server is registered", func() bool {
		_, ok := c.Leader().Server.Root().Server(id)
		return ok
	})
	c.Stop(dead)
	c.Forget(dead)
	stop := startWriters(ctx, t, operators(c))
	admin := c.Leader().Server.Members()
	// The replacement has the same name, an empty disk and a new address.
	fresh := c.Join(dead.Name)
	if _, err := admin.AddPeer(ctx, &operatorv1.AddPeerRequest{Address: fresh.Address}); !errtest.Is(err, "ALREADY_EXISTS: already exists with ID") {
		t.Errorf("AddPeer() without Replaces = %v, want ALREADY_EXISTS: already exists with ID", err)
	}
	if _, err := admin.AddPeer(ctx, &operatorv1.AddPeerRequest{Address: fresh.Address, Replaces: id}); err != nil {
		t.Fatal(err)
	}
	if got := voters(t, c.Leader()); len(got) != 3 || got[id] || !got[fresh.Server.ID()] {
		t.Errorf("unexpected voters: %v", got)
	}
	// AddPeer is idempotent.
	if _, err := admin.AddPeer(ctx, &operatorv1.AddPeerRequest{Address: fresh.Address, Replaces: id}); err != nil {
		t.Errorf("second AddPeer(): %v", err)
	}
	if n := stop(); n == 0 {
		t.Error("no write was acknowledged")
	}
	c.CheckDigests()
}

func TestAddPeerNamesAClosedPort(t *testing.T) {
	t.Parallel()
	c := clustertest.Start(t, 1, nil)
	_, err := c.Leader().Server.Members().AddPeer(testContext(t), &operatorv1.AddPeerRequest{Address: "127.0.0.1:1"})
	if !errtest.Is(err, "FAILED_PRECONDITION: the new server at 127.0.0.1:1 does not answer") {
		t.Errorf("AddPeer() = %v, want an error that names the address and is not retried", err)
	}
}

func TestRemovePeerProtectsQuorum(t *testing.T) {
	c := clustertest.Start(t, 3, nil)
	ctx := testContext(t)
	followers := c.Followers()
	admin := c.Leader().Server.Members()
	dead := followers[0].Server.ID()
	c.Stop(followers[0])
	if _, err := admin.RemovePeer(ctx, followers[1].Name, false); errs.Reason(err) != "QUORUM_AT_RISK" {
		t.Errorf("RemovePeer(live follower) = %v, want QUORUM_AT_RISK", err)
	}
	if _, err := admin.RemovePeer(ctx, dead, false); err != nil {
		t.Errorf("RemovePeer(dead follower): %v", err)
	}
	if _, err := admin.RemovePeer(ctx, "unknown", false); !errtest.Is(err, "NOT_FOUND: not in the configuration") {
		t.Errorf("RemovePeer(unknown) = %v, want NOT_FOUND: not in the configuration", err)
	}
}

// The server ID file shows that the missing log once existed.
func TestStartRejectsMissingLog(t *testing.T) {
	c := clustertest.Start(t, 3, nil)
	m := c.Followers()[0]
	c.Stop(m)
	if err := os.RemoveAll(filepath.Join(m.DataDir, "raft")); err != nil {
		t.Fatal(err)
	}
	if err := c.RestartError(m); !errors.Is(err, replica.ErrForeignData) {
		t.Errorf("Start() = %v, want ErrForeignData", err)
	}
}

// restoreEarlyBackup stops a follower and gives it the data directory that it had before the bootstrap.
func restoreEarlyBackup(t *testing.T, c *clustertest.Cluster) *clustertest.Member {
	t.Helper()
	m := c.Followers()[0]
	id := m.Server.ID()
	wait.Until(t, "server is registered", func() bool {
		_, ok := c.Leader().Server.Root().Server(id)
		return ok
	})
	c.Stop(m)
	if err := os.RemoveAll(m.DataDir); err != nil {
		t.Fatal(err)
	}
	c.Restart(m)
	c.Stop(m)
	if err := os.WriteFile(filepath.Join(m.DataDir, "server-id"), []byte(id+" new\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	return m
}

func checkExitsWithLostState(t *testing.T, m *clustertest.Member) {
	t.Helper()
	ctx, cancel := context.WithTimeout(testContext(t), clustertest.Timeout)
	defer cancel()
	if err := m.Server.Run(ctx); errs.Reason(err) != "STATE_LOST" {
		t.Errorf("Run() = %v, want STATE_LOST", err)
	}
	m.Server = nil
}

// The data directory looks new, but the other members know that this ID had state.
func TestPeersDetectLostState(t *testing.T) {
	t.Parallel()
	c := clustertest.Start(t, 3, nil)
	m := restoreEarlyBackup(t, c)
	c.Restart(m)
	checkExitsWithLostState(t, m)
}

// A peer that has restarted knows nothing of the lost state until a leader tells it what is committed.
func TestPeerThatIsBehindDoesNotHideLostState(t *testing.T) {
	t.Parallel()
	c := clustertest.Start(t, 3, nil)
	m := restoreEarlyBackup(t, c)
	leader, follower := c.Leader(), c.Followers()[0]
	c.Stop(follower)
	c.Stop(leader)
	c.Restart(leader)
	c.Restart(m)
	wait.Until(t, "the restarted peer has answered", func() bool { return m.Server.HasHeardFrom(leader.Name) })
	c.Restart(follower)
	checkExitsWithLostState(t, m)
}

// Such a server has an ID and no state, like one that has lost it.
func TestServerThatMissedTheBootstrapJoins(t *testing.T) {
	t.Parallel()
	for name, missed := range map[string]int{"the others have a leader": 1, "the first election needs it": 2} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := clustertest.Start(t, 3, nil)
			for _, m := range c.Servers {
				c.Stop(m)
				if err := os.RemoveAll(m.DataDir); err != nil {
					t.Fatal(err)
				}
			}
			var members []replica.Member
			for i, m := range c.Servers {
				c.Restart(m)
				members = append(members, replica.Member{ID: m.Server.ID(), Address: m.Address, Voter: true})
				if i < missed {
					c.Stop(m)
				}
			}
			if err := c.Servers[missed].Server.Replica().Bootstrap(members); err != nil {
				t.Fatal(err)
			}
			if missed == 1 {
				c.Leader()
			}
			for _, m := range c.Servers[:missed] {
				c.Restart(m)
			}
			c.Leader()
		})
	}
}

func TestServerJoinsAtItsSecondStart(t *testing.T) {
	t.Parallel()
	c := clustertest.Start(t, 1, nil)
	c.Stop(c.Servers[0])
	joiner := c.Join("server-2")
	c.Stop(joiner)
	c.Restart(joiner)
	c.Restart(c.Servers[0])
	wait.Until(t, "the new server is ready", joiner.Server.Ready)
}

func TestStartRejectsForeignDataDir(t *testing.T) {
	c := clustertest.Start(t, 1, nil)
	m := c.Servers[0]
	c.Stop(m)
	if err := os.WriteFile(filepath.Join(m.DataDir, "cluster-name"), []byte("other\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	if err := c.RestartError(m); !errors.Is(err, replica.ErrForeignData) || !strings.Contains(err.Error(), `cluster "other"`) {
		t.Errorf("Start() = %v, want ErrForeignData", err)
	}
}

// A non-member rejects requests immediately, so clients try the next server instead
// of waiting for a leader.
func TestNonMemberFailsFast(t *testing.T) {
	c := clustertest.Start(t, 3, nil)
	ctx := testContext(t)
	// A server with the name of a member cannot join by itself.
	dead := c.Followers()[0]
	id := dead.Server.ID()
	wait.Until(t, "server is registered", func() bool {
		_, ok := c.Leader().Server.Root().Server(id)
		return ok
	})
	c.Stop(dead)
	c.Forget(dead)
	joined := c.Join(dead.Name)
	op := operatorsOf(c, []*clustertest.Member{joined})[0]
	wait.Until(t, "server returns UNAVAILABLE: not a cluster member", func() bool {
		// Shorter than the time a write waits for a leader.
		wctx, cancel := context.WithTimeout(ctx, 2*time.Second)
		defer cancel()
		_, err := op.PutConfig(wctx, &operatorv1.PutConfigRequest{Key: "k"})
		return errtest.Is(err, "UNAVAILABLE: not a cluster member")
	})
	if _, err := op.Status(ctx, &operatorv1.StatusRequest{}); err != nil {
		t.Errorf("status: %v", err)
	}
	dir := t.TempDir()
	if err := c.Source(pki.RoleOperator, "op").Credentials().Write(dir); err != nil {
		t.Fatal(err)
	}
	pool, err := client.Dial(ctx, client.Context{Servers: []string{joined.Address, c.Servers[0].Address}, Credentials: dir}, client.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer pool.Close()
	if _, err := operatorsvc.NewOperatorClient(pool).AddPeer(ctx, &operatorv1.AddPeerRequest{Address: joined.Address, Replaces: id}); err != nil {
		t.Fatal(err)
	}
	wait.Until(t, "new server accepts writes", func() bool {
		_, err := op.PutConfig(ctx, &operatorv1.PutConfigRequest{Key: "k"})
		return err == nil
	})
}
