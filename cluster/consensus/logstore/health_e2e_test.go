//go:build e2e

package logstore

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"testing"

	"trivet/test/kit/wait"
)

// A frozen file system still answers statfs, and an idle server writes no entries.
func TestIdleStoreFindsStalledDisk(t *testing.T) {
	dir := t.TempDir()
	s := open(t, dir, nil)
	// Opening a FIFO blocks until it has a reader.
	fifo, probe := filepath.Join(dir, "fifo"), filepath.Join(dir, ".probe")
	if err := errors.Join(syscall.Mkfifo(fifo, 0o600), os.Rename(fifo, probe)); err != nil {
		t.Fatal(err)
	}
	wait.Until(t, "the disk is reported as stalled", func() bool { return slices.ContainsFunc(s.Problems(), isStall) })
	reader, err := os.OpenFile(probe, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { reader.Close() })
	if err := os.Remove(probe); err != nil {
		t.Fatal(err)
	}
	wait.Until(t, "the disk is no longer stalled", func() bool { return !slices.ContainsFunc(s.Problems(), isStall) })
}
