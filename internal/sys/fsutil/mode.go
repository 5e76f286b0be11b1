package fsutil

import (
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
)

// IsPrivate reports whether a file is inaccessible to other users. It always
// reports true on Windows, where mode bits do not reflect access control lists.
func IsPrivate(info fs.FileInfo) bool {
	return runtime.GOOS == "windows" || info.Mode().Perm()&0o077 == 0
}

// IsOwnDir reports whether path is a directory, not a link, that belongs to this process's user. On
// Windows, where each user has a temporary directory of their own, it ignores the owner.
func IsOwnDir(path string) bool {
	info, err := os.Lstat(path)
	return err == nil && info.IsDir() && isOwn(info)
}

// Create opens a new file for writing, and fails if it exists. If perm excludes other
// users, it does so on Windows too.
func Create(path string, perm fs.FileMode) (*os.File, error) { return create(path, perm) }

// MkdirPrivate creates a directory and its parents, unless they exist. Other users have
// no access to a directory that it creates, or to the files that are made there.
func MkdirPrivate(path string) error {
	path = filepath.Clean(path)
	if _, err := os.Stat(path); err != nil && filepath.Dir(path) != path {
		if err := MkdirPrivate(filepath.Dir(path)); err != nil {
			return err
		}
	}
	err := mkdirPrivate(path)
	if info, statErr := os.Stat(path); statErr == nil && info.IsDir() {
		return nil // possibly made by another process
	}
	return err
}
