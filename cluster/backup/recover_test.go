//go:build linux

package backup_test

import (
	"errors"
	"os"
	"testing"
	"time"

	"go.uber.org/goleak"

	"trivet/cluster/backup"
	"trivet/cluster/consensus/replica"
	_ "trivet/test/kit/strict"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func TestDirectoryWithoutStateIsRefused(t *testing.T) {
	dir := t.TempDir()
	if _, err := backup.Recover(t.Context(), dir, replica.Recovery{}, time.Now()); !errors.Is(err, replica.ErrNoState) {
		t.Errorf("recover: %v", err)
	}
	if entries, err := os.ReadDir(dir); err != nil || len(entries) != 0 {
		t.Errorf("ReadDir() = %v, %v; want empty", entries, err)
	}
}
