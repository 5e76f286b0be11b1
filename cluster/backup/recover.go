//go:build linux

package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/cluster/consensus/logstore"
	"trivet/cluster/consensus/replica"
	"trivet/internal/errs"
	"trivet/internal/sys/fsutil"
)

// ErrInUse means that a process has the directory open.
var ErrInUse = errors.New("the data directory is in use: stop the server first")

// Recover backs up dir, calls [replica.Recover] and returns the backup's path, which is beside dir if there is room.
func Recover(ctx context.Context, dir string, r replica.Recovery, now time.Time) (backup string, err error) {
	dir = filepath.Clean(dir)
	backup = nameBackup(dir, now)
	err = copyDataDir(ctx, dir, backup)
	if errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) {
		// A full disk may be the reason for the recovery.
		backup = filepath.Join(os.TempDir(), "trivet-"+filepath.Base(backup))
		if err := copyDataDir(ctx, dir, backup); err != nil {
			return "", errs.Errorf(codes.ResourceExhausted, "%w", err).WithHint("set TMPDIR to a directory with room for a copy of %s", dir)
		}
	} else if err != nil {
		return "", err
	}
	return backup, replica.Recover(dir, r)
}

// nameBackup returns an unused path beside dir. An interrupted recovery may be repeated within the same second.
func nameBackup(dir string, now time.Time) string {
	for ; ; now = now.Add(time.Second) {
		path := dir + ".backup-" + now.UTC().Format("20060102T150405Z")
		if _, err := os.Lstat(path); err != nil {
			return path
		}
	}
}

// copyDataDir copies an unused data directory to a new path. The copy gets that name only when it is complete.
func copyDataDir(ctx context.Context, from, to string) (err error) {
	if _, err := os.Stat(filepath.Join(from, "server-id")); errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%w: %s", replica.ErrNoState, from)
	}
	locks, err := lockShared(from)
	if err != nil {
		return err
	}
	defer func() {
		for _, f := range locks {
			err = errors.Join(err, f.Close())
		}
	}()
	partial := to + ".partial"
	if err := errors.Join(os.RemoveAll(partial), os.Mkdir(partial, 0o700)); err != nil {
		return fmt.Errorf("copy the data directory: %w", err)
	}
	if err := copyTree(ctx, from, partial); err != nil {
		return errors.Join(fmt.Errorf("copy the data directory: %w", err), os.RemoveAll(partial))
	}
	return fsutil.Rename(partial, to)
}

// copyTree copies the files that hold state from one directory into another, which must exist.
func copyTree(ctx context.Context, from, to string) error {
	return filepath.WalkDir(from, func(path string, d fs.DirEntry, err error) error {
		if err != nil || path == from {
			return err
		}
		if err := ctx.Err(); err != nil {
			return err
		}
		rel, err := filepath.Rel(from, path)
		if err != nil {
			return err
		}
		target := filepath.Join(to, rel)
		switch {
		case d.IsDir():
			return os.Mkdir(target, 0o700)
		case d.Type().IsRegular() && d.Name() != logstore.ReserveFile:
			return copyFile(path, target)
		}
		return nil // the reserve, sockets and the like hold no state
	})
}

// lockShared takes a shared lock on every database in dir. That excludes a running
// server but, unlike fsutil's exclusive locks, not other readers.
func lockShared(dir string) ([]*os.File, error) {
	var files []*os.File
	err := filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || !d.Type().IsRegular() || !strings.HasSuffix(path, ".db") {
			return err
		}
		f, err := os.Open(path)
		if err != nil {
			return err
		}
		files = append(files, f)
		if err := syscall.Flock(int(f.Fd()), syscall.LOCK_SH|syscall.LOCK_NB); err != nil {
			return fmt.Errorf("%w: %s: %w", ErrInUse, path, err)
		}
		return nil
	})
	if err != nil {
		for _, f := range files {
			f.Close()
		}
		return nil, err
	}
	return files, nil
}

func copyFile(from, to string) error {
	in, err := os.Open(from)
	if err != nil {
		return err
	}
	defer in.Close()
	out, err := os.OpenFile(to, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	_, err = io.Copy(out, in)
	return errors.Join(err, out.Sync(), out.Close())
}
