//go:build e2e

package cluster_test

import (
	"bytes"
	"context"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/metadata"

	"trivet/cluster"
	"trivet/cluster/backup"
	"trivet/cluster/consensus/engine"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/health"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/clustertest"
	"trivet/test/kit/errtest"
	"trivet/test/kit/wait"
)

func saveSnapshot(t *testing.T, m *clustertest.Member) []byte {
	t.Helper()
	var buf bytes.Buffer
	if _, err := m.Server.Backup().Save(testContext(t), &buf); err != nil {
		t.Fatal(err)
	}
	return buf.Bytes()
}

func getConfig(t *testing.T, op operatorsvc.OperatorClient, key string) string {
	t.Helper()
	got, err := op.GetConfig(metadata.AppendToOutgoingContext(testContext(t), engine.MetaConsistency, "linearizable"), &operatorv1.GetConfigRequest{Key: key})
	if err != nil {
		t.Fatalf("read %s: %v", key, err)
	}
	return string(got.GetValue())
}

// Restore through a follower while Telepresence watches are open.
func TestRestoreSnapshot(t *testing.T) {
	f := newFixture(t, 3)
	c, ctx := f.Cluster, f.ctx
	ops := operators(c)
	follower := c.Followers()[0]
	put := func(key, value string) {
		t.Helper()
		if _, err := ops[0].PutConfig(ctx, &operatorv1.PutConfigRequest{Key: key, Value: []byte(value)}); err != nil {
			t.Fatal(err)
		}
	}
	var watches []func() *manager.InterceptInfoSnapshot
	for _, m := range c.Servers {
		watches = append(watches, watchIntercepts(ctx, t, managersvc.NewManagerClient(c.Conn(m, pki.RoleOperator, "op"))))
	}
	put("k", "before")
	archived := saveSnapshot(t, follower)
	put("k", "after")
	put("only-later", "x")
	revision := c.Leader().Server.Root().Revision()
	got, err := follower.Server.Backup().Restore(ctx, bytes.NewReader(archived), backup.RestoreOptions{})
	if err != nil {
		t.Fatal(err)
	}
	if got.GetRevocationsLost() || len(got.GetWarnings()) > 0 {
		t.Errorf("Restore() = %v, want no warnings", got)
	}
	if now := follower.Server.Root().Revision(); now < got.GetRevision() {
		t.Errorf("Restore() returned revision %d while its server was at %d", got.GetRevision(), now)
	}
	if got.GetRestoreEpoch() != 1 || got.GetRevision() <= revision {
		t.Errorf("Restore() = revision %d, epoch %d, want epoch 1 and a revision above %d", got.GetRevision(), got.GetRestoreEpoch(), revision)
	}
	for i, op := range ops {
		if v := getConfig(t, op, "k"); v != "before" {
			t.Errorf("server %d: value = %q, want \"before\"", i, v)
		}
	}
	put("k", "restored")
	c.CheckDigests()
	for _, m := range c.Servers {
		if _, ok := m.Server.Root().Config("only-later"); ok {
			t.Errorf("%s kept a key written after the snapshot", m.Name)
		}
		wait.Until(t, "server is registered", func() bool {
			_, ok := m.Server.Root().Server(m.Server.ID())
			return ok
		})
	}
	// The original watches keep delivering updates.
	f.createIntercept()
	for _, next := range watches {
		for {
			if snap := next(); len(snap.GetIntercepts()) == 1 {
				break
			}
		}
	}
}

// createIntercept creates an agent, a client and an intercept.
func (f *fixture) createIntercept() {
	f.t.Helper()
	f.arriveAgent(f.manager(0, pki.RoleNode, "node-1"))
	alice := f.manager(0, pki.RoleClient, "alice")
	sess := f.arriveClient(alice, "alice")
	_, err := alice.CreateIntercept(f.ctx, &manager.CreateInterceptRequest{Session: sess, InterceptSpec: spec("one")})
	must(f.t, err)
}

// watchIntercepts watches all intercepts and returns a function that receives the
// next snapshot.
func watchIntercepts(ctx context.Context, t *testing.T, m managersvc.ManagerClient) func() *manager.InterceptInfoSnapshot {
	t.Helper()
	stream, err := m.WatchIntercepts(ctx, new(manager.SessionInfo))
	if err != nil {
		t.Fatal(err)
	}
	next := func() *manager.InterceptInfoSnapshot {
		t.Helper()
		snap, err := stream.Recv()
		if err != nil {
			t.Fatalf("the watch ended: %v", err)
		}
		return snap
	}
	next()
	return next
}

func TestSnapshotOnFreshServers(t *testing.T) {
	f := newFixture(t, 3)
	ctx := f.ctx
	f.createIntercept()
	_, raw := f.pushModule(f.Leader(), "1.0.0")
	must(t, os.Remove(bundlePath(f.Leader(), raw))) // Save must use another server's copy
	archived := saveSnapshot(t, f.Leader())
	d := f.StartFresh(3)
	damaged := bytes.Replace(archived, raw, make([]byte, len(raw)), 1)
	if _, err := d.Leader().Server.Backup().Restore(ctx, bytes.NewReader(damaged), backup.RestoreOptions{}); !errtest.Is(err, "INVALID_ARGUMENT: snapshot") {
		t.Errorf("Restore(damaged bundle) = %v, want INVALID_ARGUMENT: snapshot", err)
	}
	got, err := d.Followers()[0].Server.Backup().Restore(ctx, bytes.NewReader(archived), backup.RestoreOptions{Operator: "spiffe://test/operator/op"})
	if err != nil || got.GetBundles() != 1 || !got.GetRevocationsLost() {
		t.Fatalf("Restore() = %v, %v; want one bundle and lost revocations", got, err)
	}
	if lacking := slices.DeleteFunc(slices.Clone(d.Servers), func(m *clustertest.Member) bool { return storesBundle(m, raw) }); len(lacking) > 1 {
		t.Errorf("Restore() returned while %d servers lacked the bundle", len(lacking))
	}
	if _, err := operators(d)[0].PutConfig(ctx, &operatorv1.PutConfigRequest{Key: "k", Value: []byte("v")}); err != nil {
		t.Fatal(err)
	}
	d.CheckDigests()
	for _, m := range d.Servers {
		root := m.Server.Root()
		if root.Len(fsm.TableIntercepts) != 1 || root.Len(fsm.TableSessions) != 2 {
			t.Errorf("%s has %d intercepts, %d sessions", m.Name, root.Len(fsm.TableIntercepts), root.Len(fsm.TableSessions))
		}
	}
	for _, m := range d.Servers {
		if _, ok := m.Server.Root().Server(m.Server.ID()); !ok || m.Server.Root().Len(fsm.TableServers) != 3 {
			t.Errorf("%s lacks its own row, or has those of the old servers", m.Name)
		}
	}
}

func TestRestoreWaitsForUpgrade(t *testing.T) {
	f := newFixture(t, 3)
	wait.Until(t, "the latest command version is in use", func() bool {
		_, err := operators(f.Cluster)[0].PutConfig(f.ctx, &operatorv1.PutConfigRequest{Key: "k"})
		return err == nil && f.Leader().Server.Root().CommandVersion() == fsm.CommandVersion
	})
	archived, follower := saveSnapshot(t, f.Leader()), f.Followers()[0].Server
	must(t, follower.AnnounceCommandVersion(f.ctx, 1))
	_, err := follower.Backup().Restore(f.ctx, bytes.NewReader(archived), backup.RestoreOptions{})
	if !errtest.Is(err, "FAILED_PRECONDITION: supports only version 1") {
		t.Errorf("Restore() = %v, want a refusal that names the server", err)
	}
}

func TestDamagedSnapshotChangesNothing(t *testing.T) {
	c := clustertest.Start(t, 1, nil)
	ctx := testContext(t)
	op := operators(c)[0]
	if _, err := op.PutConfig(ctx, &operatorv1.PutConfigRequest{Key: "k", Value: bytes.Repeat([]byte("v"), 2000)}); err != nil {
		t.Fatal(err)
	}
	archived := saveSnapshot(t, c.Servers[0])
	before := c.Servers[0].Server.Root()
	for i := 0; i < len(archived); i += 97 {
		bad := bytes.Clone(archived)
		bad[i] ^= 0x10
		if _, err := c.Servers[0].Server.Backup().Restore(ctx, bytes.NewReader(bad), backup.RestoreOptions{}); !errtest.Is(err, "INVALID_ARGUMENT: snapshot") {
			t.Fatalf("byte %d of %d: %v", i, len(archived), err)
		}
	}
	// Background writes may advance the revision.
	after := c.Servers[0].Server.Root()
	row, _ := after.Config("k")
	if after.Revision() < before.Revision() || after.Meta().GetRestoreEpoch() != before.Meta().GetRestoreEpoch() || len(row.GetValue()) != 2000 {
		t.Error("failed restore changed the state")
	}
}

func TestWatchSurvivesSnapshotInstall(t *testing.T) {
	f := newFixture(t, 3, func(cfg *cluster.Config) { cfg.DigestInterval = time.Hour })
	follower := f.Followers()[0]
	next := watchIntercepts(f.ctx, t, managersvc.NewManagerClient(f.Conn(follower, pki.RoleOperator, "op")))
	// Replace the state, as installing a Raft snapshot would.
	if err := follower.Server.Corrupt(); err != nil {
		t.Fatal(err)
	}
	f.createIntercept()
	for len(next().GetIntercepts()) != 1 {
	}
}

func TestDivergedStateIsRepaired(t *testing.T) {
	for _, target := range []string{"leader", "follower"} {
		t.Run(target, func(t *testing.T) {
			c := clustertest.Start(t, 3, func(cfg *cluster.Config) { cfg.DigestInterval = 100 * time.Millisecond })
			ctx := testContext(t)
			faulty := c.Leader()
			if target == "follower" {
				faulty = c.Followers()[0]
			}
			ops := operators(c)
			if _, err := ops[0].PutConfig(ctx, &operatorv1.PutConfigRequest{Key: "k", Value: []byte("v")}); err != nil {
				t.Fatal(err)
			}
			if err := faulty.Server.Corrupt(); err != nil {
				t.Fatal(err)
			}
			wait.Until(t, "divergence is repaired", func() bool {
				_, healed := faulty.Server.Integrity().Counts()
				return healed == 1 && !faulty.Server.Integrity().Diverged()
			})
			if _, err := ops[0].PutConfig(ctx, &operatorv1.PutConfigRequest{Key: "k", Value: []byte("w")}); err != nil {
				t.Fatal(err)
			}
			c.CheckDigests()
			for _, m := range c.Servers {
				if m != faulty {
					if _, healed := m.Server.Integrity().Counts(); healed != 0 {
						t.Errorf("%s replaced its correct state", m.Name)
					}
				}
			}
			// The repair survives a restart.
			c.Stop(faulty)
			c.Restart(faulty)
			c.CheckDigests()
		})
	}
}

func TestServerWithAWrongClockDoesNotLead(t *testing.T) {
	c := clustertest.Start(t, 3, nil)
	old := c.Leader()
	stop := make(chan struct{})
	done := make(chan struct{})
	go func() {
		// Make both peers appear a minute ahead.
		defer close(done)
		tick := time.NewTicker(5 * time.Millisecond)
		defer tick.Stop()
		for {
			for _, m := range c.Servers {
				if m != old {
					old.Server.SetClockOffset(m.Server.ID(), time.Minute)
				}
			}
			select {
			case <-tick.C:
			case <-stop:
				return
			}
		}
	}()
	defer func() { close(stop); <-done }()
	wait.Until(t, "leadership moves", func() bool { return !old.Server.IsLeader() && c.Leader() != old })
	// Real Hellos briefly overwrite the fake offsets, so poll.
	wait.Until(t, "server reports the skew and lets the others campaign first", func() bool {
		c := healthCheck(old, "clock")
		return c.Level == health.Warning && strings.Contains(c.Message, "majority") && !old.Server.Decide().Campaign
	})
}
