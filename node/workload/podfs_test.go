//go:build linux

package workload

import (
	"errors"
	"os"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// Like a file on FUSE, and unlike one on a disk, a FIFO can be polled.
func TestFileStaysOutOfThePoller(t *testing.T) {
	path := t.TempDir() + "/fifo"
	if err := unix.Mkfifo(path, 0o600); err != nil {
		t.Fatal(err)
	}
	ref, err := OpenInRoot(unix.AT_FDCWD, path, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer unix.Close(ref)
	f, err := Reopen(ref)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if err := f.SetDeadline(time.Time{}); !errors.Is(err, os.ErrNoDeadline) {
		t.Errorf("SetDeadline() = %v, want %v", err, os.ErrNoDeadline)
	}
}
