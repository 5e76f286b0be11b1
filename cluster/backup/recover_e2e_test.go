//go:build e2e

package backup_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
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
func TestRecoverSingleSurvivor(t *testing.T) {
	c := clustertest.Start(t, 3, nil)
	ctx, cancel := context.WithTimeout(t.Context(), clustertest.TestTimeout)
	defer cancel()
	survivor := c.Leader()
	id := survivor.Server.ID()
	op := operatorsvc.NewOperatorClient(c.Conn(survivor, pki.RoleOperator, "op"))
	first := put(ctx, t, op, "one")
	put(ctx, t, op, "two")
	last := put(ctx, t, op, "three")
	// Concurrent writes share log entries.
	var wg sync.WaitGroup
	for i := range 64 {
		wg.Go(func() {
			if _, err := op.PutConfig(ctx, &operatorv1.PutConfigRequest{Key: fmt.Sprint("other-", i)}); err != nil {
				t.Error(err)
			}
		})
	}
	wg.Wait()
	members := []replica.Member{{ID: id, Address: survivor.Address, Voter: true}}
	now := time.Unix(1, 0)
	if _, err := backup.Recover(ctx, survivor.DataDir, members, now); !errors.Is(err, backup.ErrInUse) {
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
	for _, tc := range []struct {
		at   replica.At
		want string
	}{{replica.At{}, "three"}, {replica.At{Revision: last}, "three"}, {replica.At{Revision: last - 1}, "two"}, {replica.At{Revision: first}, "one"}} {
		root, err := backup.ReadState(ctx, survivor.DataDir, tc.at)
		if err != nil {
			t.Fatalf("at %+v: %v", tc.at, err)
		}
		if row, _ := root.Config("k"); string(row.GetValue()) != tc.want {
			t.Errorf("value at %+v = %q, want %q", tc.at, row.GetValue(), tc.want)
		}
	}
	for r := last; r < last+64; r += 7 {
		if root, err := backup.ReadState(ctx, survivor.DataDir, replica.At{Revision: r}); err != nil || root.Revision() != r {
			t.Errorf("at revision %d: %d, %v", r, root.Revision(), err)
		}
	}
	if _, err := backup.Recover(ctx, survivor.DataDir, []replica.Member{{ID: "other", Address: "a:1", Voter: true}}, now.Add(time.Hour)); err == nil {
		t.Error("recovered without the server itself")
	}
	saved, err := backup.Recover(ctx, survivor.DataDir, members, now)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := os.Stat(filepath.Join(saved, "server-id")); err != nil {
		t.Errorf("backup: %v", err)
	}
	c.Restart(survivor)
	op = operatorsvc.NewOperatorClient(c.Conn(survivor, pki.RoleOperator, "op"))
	if got, err := op.GetConfig(ctx, &operatorv1.GetConfigRequest{Key: "k"}); err != nil || string(got.GetValue()) != "three" {
		t.Errorf("after the recovery: %q, %v", got.GetValue(), err)
	}
	put(ctx, t, op, "four")
	// Only the backup retains history from before the recovery.
	if _, err := backup.ReadState(ctx, saved, replica.At{Revision: first}); err != nil {
		t.Errorf("ReadState(backup): %v", err)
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
	saved, err := backup.Recover(t.Context(), dir, []replica.Member{{ID: "self", Address: m.Address, Voter: true}}, time.Now())
	if err != nil || filepath.Dir(saved) != tmp {
		t.Fatalf("Recover() = %q, %v; want a backup in %s", saved, err, tmp)
	}
	c.Restart(m)
	c.Leader()
}
