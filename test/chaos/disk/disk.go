//go:build linux

package disk

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"
)

// diskSource prefixes the source of our mounts. The PID that follows identifies
// mounts leaked by a killed run.
const diskSource = "trivet-chaos-"

// Mount mounts a tmpfs of size bytes at dir.
func Mount(dir string, size int) error {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return fmt.Errorf("create mount point %s: %w", dir, err)
	}
	source := diskSource + strconv.Itoa(os.Getpid())
	if err := unix.Mount(source, dir, "tmpfs", unix.MS_NOSUID|unix.MS_NODEV, fmt.Sprintf("size=%d,mode=0700", size)); err != nil {
		return fmt.Errorf("mount tmpfs at %s: %w", dir, err)
	}
	return nil
}

// Unmount unmounts all file systems at dir, discarding their contents.
func Unmount(dir string) error {
	for {
		if err := unix.Unmount(dir, unix.MNT_DETACH); errors.Is(err, unix.EINVAL) {
			return nil
		} else if err != nil {
			return fmt.Errorf("unmount %s: %w", dir, err)
		}
	}
}

// Reap removes the disks of runs that were killed.
func Reap() {
	mounts, err := procfs.GetMounts()
	if err != nil {
		return
	}
	for _, m := range mounts {
		pid, found := strings.CutPrefix(m.Source, diskSource)
		n, err := strconv.Atoi(pid)
		if !found || err != nil || !errors.Is(unix.Kill(n, 0), unix.ESRCH) {
			continue
		}
		_ = Unmount(m.MountPoint) // a concurrent run may have removed it
	}
}

// Usage returns the used and the usable bytes of the file system of dir.
func Usage(dir string) (used, size uint64, err error) {
	var fs unix.Statfs_t
	if err := unix.Statfs(dir, &fs); err != nil {
		return 0, 0, fmt.Errorf("measure %s: %w", dir, err)
	}
	used = (fs.Blocks - fs.Bfree) * uint64(fs.Bsize)
	return used, used + fs.Bavail*uint64(fs.Bsize), nil
}

// ballast is the name of the file that Fill creates.
const ballast = "ballast"

// Fill consumes all free space on the file system of dir.
func Fill(dir string) error {
	f, err := os.OpenFile(filepath.Join(dir, ballast), os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o600)
	if err != nil {
		return fmt.Errorf("fill the disk: %w", err)
	}
	defer f.Close()
	chunk := make([]byte, 64<<10)
	for len(chunk) > 0 {
		n, err := f.Write(chunk)
		switch {
		case errors.Is(err, unix.ENOSPC) && n == 0:
			chunk = chunk[:len(chunk)/2]
		case err != nil && !errors.Is(err, unix.ENOSPC):
			return fmt.Errorf("fill the disk: %w", err)
		}
	}
	return nil
}

// FillUpTo is like Fill, but leaves free bytes.
func FillUpTo(dir string, free uint64) error {
	used, size, err := Usage(dir)
	if err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(dir, ballast), make([]byte, max(size-used, free)-free), 0o600)
}

// RemoveBallast undoes Fill.
func RemoveBallast(dir string) error {
	if err := os.Remove(filepath.Join(dir, ballast)); err != nil {
		return fmt.Errorf("remove ballast: %w", err)
	}
	return nil
}
