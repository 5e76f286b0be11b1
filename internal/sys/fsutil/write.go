// Package fsutil provides durable file replacement, advisory file locks and the reading of users'
// text on Linux, macOS and Windows.
package fsutil

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
)

// WriteFile atomically replaces the file at path. After a crash the file has
// either its old or its new content; once WriteFile returns nil it has the new.
// The umask does not apply to perm, which is as for [Create] on Windows. If path is a
// symbolic link to an existing file, that file is replaced. The parent directory must exist.
func WriteFile(path string, data []byte, perm fs.FileMode) error {
	if target, err := filepath.EvalSymlinks(path); err == nil {
		path = target
	}
	return ReplaceFile(path, data, perm)
}

// ReplaceFile is like [WriteFile], but never writes through a symbolic link at path. Use it for
// a name that the user has not chosen, in a directory that may come from someone else.
func ReplaceFile(path string, data []byte, perm fs.FileMode) error {
	if err := replace(path, data, perm); err != nil {
		return fmt.Errorf("write %s: %w", path, err)
	}
	return SyncDir(filepath.Dir(path))
}

// Rename is like [os.Rename] but also makes the new name durable.
func Rename(oldPath, newPath string) error {
	if err := rename(oldPath, newPath); err != nil {
		return err
	}
	return SyncDir(filepath.Dir(newPath))
}

// SyncDir flushes the entries of dir to stable storage. It does nothing on
// Windows, which cannot sync a directory.
func SyncDir(dir string) error {
	if runtime.GOOS == "windows" {
		return nil
	}
	f, err := os.Open(dir)
	if err != nil {
		return err
	}
	return errors.Join(f.Sync(), f.Close())
}
