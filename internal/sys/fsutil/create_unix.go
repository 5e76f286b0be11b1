//go:build unix

package fsutil

import (
	"io/fs"
	"os"
	"syscall"

	"github.com/moby/sys/atomicwriter"
)

const noFollow = syscall.O_NOFOLLOW

func isOwn(info fs.FileInfo) bool { return int(info.Sys().(*syscall.Stat_t).Uid) == os.Geteuid() }

func create(path string, perm fs.FileMode) (*os.File, error) {
	return os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, perm)
}

func mkdirPrivate(path string) error { return os.Mkdir(path, 0o700) }

func replace(path string, data []byte, perm fs.FileMode) error {
	return atomicwriter.WriteFile(path, data, perm)
}

func rename(oldPath, newPath string) error { return os.Rename(oldPath, newPath) }
