//go:build e2e

package backup_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"trivet/cluster"
	"trivet/cluster/backup"
	"trivet/cluster/consensus/replica"
	"trivet/internal/auth/pki"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/clustertest"
	"trivet/test/kit/disktest"
	"trivet/test/kit/wait"
)

func put(ctx context.Context, t *testing.T, op operatorsvc.OperatorClient, value string) uint64 {
	t.Helper()
	got, err := op.PutConfig(ctx, &operatorv1.PutConfigRequest{Key: "k", Value: []byte(value)})
	if err != nil {
		t.Fatal(err)
	}
	return got.GetRevision()
}

// Two of three servers are lost permanently.
func asOperator(string) (replica.Operator, error) {
	return replica.Operator{URI: "spiffe://test/operator/op"}, nil
}

func TestRecoverSingleSurvivor(t *testing.T) {
	c := clustertest.Start(t, 3, nil)
	ctx, cancel := context.WithTimeout(t.Context(), clustertest.TestTimeout)
	defer cancel()
	survivor := c.Leader()
	id := survivor.Server.ID()
	op := operatorsvc.NewOperatorClient(c.Conn(survivor, pki.RoleOperator, "op"))
	put(ctx, t, op, "one")
	put(ctx, t, op, "two")
	put(ctx, t, op, "three")
	members := []replica.Member{{ID: id, Address: survivor.Address, Voter: true}}
	now := time.Unix(1, 0)
	if _, err := backup.Recover(ctx, survivor.DataDir, replica.Recovery{Members: members}, now); !errors.Is(err, backup.ErrInUse) {
		t.Fatalf("Recover on a running server = %v, want ErrInUse", err)
	}
	// The survivor may have lost its leadership by now.
	for _, m := range slices.Clone(c.Servers) {
		if m != survivor {
			c.Stop(m)
			c.Forget(m)
		}
	}
	c.Stop(survivor)
	end, err := replica.LastEntry(survivor.DataDir)
	if err != nil || end.Term == 0 || end.Index < 3 {
		t.Errorf("LastEntry() = %+v, %v; want a position after three writes", end, err)
	}
	others := []replica.Member{{ID: "other", Address: "a:1", Voter: true}}
	if _, err := backup.Recover(ctx, survivor.DataDir, replica.Recovery{Members: others}, now.Add(time.Hour)); err == nil {
		t.Error("recovered without the server itself")
	}
	saved, err := backup.Recover(ctx, survivor.DataDir, replica.Recovery{Members: members, Operator: asOperator}, now)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := os.Stat(filepath.Join(saved, "server-id")); err != nil {
		t.Errorf("backup: %v", err)
	}
	c.Restart(survivor)
	wait.Until(t, "the survivor is ready", survivor.Server.Ready)
	op = operatorsvc.NewOperatorClient(c.Conn(survivor, pki.RoleOperator, "op"))
	if got, err := op.GetConfig(ctx, &operatorv1.GetConfigRequest{Key: "k"}); err != nil || string(got.GetValue()) != "three" {
		t.Errorf("after the recovery: %q, %v", got.GetValue(), err)
	}
	put(ctx, t, op, "four")
	if got, err := replica.LastEntry(saved); err != nil || got != end {
		t.Errorf("LastEntry(backup) = %+v, %v; want %+v", got, err, end)
	}
}

func TestRecoverOnFullDisk(t *testing.T) {
	disk, tmp := disktest.Mount(t, 64<<20), t.TempDir()
	t.Setenv("TMPDIR", tmp)
	dir := filepath.Join(disk, "data")
	c := clustertest.Start(t, 1, func(c *cluster.Config) { c.DataDir = dir })
	m := c.Leader()
	c.Stop(m)
	disktest.Fill(t, disk)
	saved, err := backup.Recover(t.Context(), dir, replica.Recovery{Members: []replica.Member{{ID: "self", Address: m.Address, Voter: true}}}, time.Now())
	if err != nil || filepath.Dir(saved) != tmp {
		t.Fatalf("Recover() = %q, %v; want a backup in %s", saved, err, tmp)
	}
	c.Restart(m)
	c.Leader()
}
