//go:build unix

package fsutil

import (
	"errors"
	"os"
	"testing"
)

func TestLinksAreNotFollowed(t *testing.T) {
	t.Chdir(t.TempDir())
	if err := errors.Join(os.Symlink("target", "link"), os.Symlink(".", "here")); err != nil {
		t.Fatal(err)
	}
	if _, err := TryLock("link"); err == nil {
		t.Error("TryLock() has created a file through a link")
	}
	if err := ReplaceFile("link", nil, 0o600); err == nil {
		t.Error("ReplaceFile() accepts a link")
	}
	if !IsOwnDir(".") || IsOwnDir("here") {
		t.Error("IsOwnDir() does not tell a directory from a link")
	}
	// Only root can give a directory away.
	if os.Chown(".", os.Geteuid()+1, -1) == nil && IsOwnDir(".") {
		t.Error("IsOwnDir() accepts the directory of another user")
	}
}
