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
func TestIdleStoreFindsHungDisk(t *testing.T) {
	dir := t.TempDir()
	s := open(t, dir, nil)
	// Opening a FIFO blocks until it has a reader.
	fifo, reserve := filepath.Join(dir, "fifo"), filepath.Join(dir, ReserveFile)
	if err := errors.Join(syscall.Mkfifo(fifo, 0o600), os.Rename(fifo, reserve)); err != nil {
		t.Fatal(err)
	}
	wait.Until(t, "the disk is reported as hung", func() bool { return slices.ContainsFunc(s.Problems(), func(p Problem) bool { return p.Hung }) })
	reader, err := os.OpenFile(reserve, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { reader.Close() })
	if err := os.Remove(reserve); err != nil {
		t.Fatal(err)
	}
	wait.Until(t, "the disk is no longer hung", func() bool { return !slices.ContainsFunc(s.Problems(), func(p Problem) bool { return p.Hung }) })
}
