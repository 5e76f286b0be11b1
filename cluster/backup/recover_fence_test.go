//go:build e2e

package backup_test

import (
	"context"
	"strings"
	"testing"
	"time"

	"trivet/cluster/backup"
	"trivet/cluster/consensus/replica"
	"trivet/internal/auth/pki"
	"trivet/internal/rpc/serverpool"
	"trivet/test/kit/clustertest"
	"trivet/test/kit/wait"
)

func TestDroppedServersAreFenced(t *testing.T) {
	c, book := clustertest.Start(t, 3, nil), t.TempDir()
	ctx, cancel := context.WithTimeout(t.Context(), clustertest.TestTimeout)
	defer cancel()
	// Each pool stands for a new process of one client.
	connect := func(m *clustertest.Member) error {
		pool, err := serverpool.New(serverpool.Config{
			Servers: []string{m.Address}, Learned: serverpool.OpenAddressBook(book), Credentials: serverpool.MutualTLS(c.Source(pki.RoleClient, "ann")),
		})
		if err != nil {
			return err
		}
		defer pool.Close()
		_, err = pool.Current(ctx)
		return err
	}
	old, survivor := c.Servers[:2], c.Servers[2]
	for _, m := range c.Servers {
		c.Stop(m)
	}
	self := []replica.Member{{ID: "self", Address: survivor.Address, Voter: true}}
	if _, err := backup.Recover(ctx, survivor.DataDir, replica.Recovery{Members: self}, time.Now()); err != nil {
		t.Fatal(err)
	}
	c.Restart(survivor)
	c.Leader()
	wait.For(t, clustertest.Timeout, "the client connects to the survivor", func() error { return connect(survivor) })

	// While the survivor is down, nobody tells the others.
	c.Stop(survivor)
	for _, m := range old {
		c.Restart(m)
	}
	second := c.Leader()
	if err := connect(second); err == nil || !strings.Contains(err.Error(), "missed a recovery") {
		t.Errorf("connect to the second cluster: %v, want a refusal", err)
	}

	c.Restart(survivor)
	for _, m := range old {
		if err := m.Server.Run(ctx); err == nil || !strings.Contains(err.Error(), "recovered on "+survivor.Name) {
			t.Errorf("%s: Run() = %v, want an exit", m.Name, err)
		}
		c.Stop(m)
		if err := c.RestartError(m); err == nil || !strings.Contains(err.Error(), "recovered on "+survivor.Name) {
			t.Errorf("%s: Start() = %v, want a refusal", m.Name, err)
		}
	}
}
