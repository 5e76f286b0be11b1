//go:build linux

package backup

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"syscall"
	"time"
)

// timeLayout makes file names sort by time.
const timeLayout = "20060102T150405.000Z"

var filePattern = regexp.MustCompile(`^(\d{8}T[\d.]+Z)-(.+?)(\.incomplete)?\.snap$`)

// A File is a scheduled snapshot on disk.
type File struct {
	Path      string    `json:"path"`
	Server    string    `json:"server"`
	CreatedAt time.Time `json:"createdAt"`
	// Complete is false if the snapshot lacks a module bundle.
	Complete bool `json:"complete"`
}

func (f File) name() string {
	name := f.CreatedAt.UTC().Format(timeLayout) + "-" + f.Server
	if !f.Complete {
		name += ".incomplete"
	}
	return name + ".snap"
}

// List returns the scheduled snapshots in dir, oldest first, without verifying them.
func List(dir string) ([]File, error) {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, fmt.Errorf("list snapshots: %w", err)
	}
	var files []File
	for _, e := range entries {
		m := filePattern.FindStringSubmatch(e.Name())
		if m == nil {
			continue
		}
		if at, err := time.Parse(timeLayout, m[1]); err == nil {
			files = append(files, File{Path: filepath.Join(dir, e.Name()), Server: m[2], CreatedAt: at, Complete: m[3] == ""})
		}
	}
	return files, nil
}

// Free space that snapshot files leave to the Raft log, which may share their disk. The
// log store reports a problem below 64 MiB or 5%.
const (
	restoreReserve         = 64 << 20
	scheduleReserve        = 128 << 20
	scheduleReservePercent = 5
)

// A reserveWriter refuses a write that would leave less free space than the sum of
// bytes and a percentage of the file system.
type reserveWriter struct {
	file           *os.File
	bytes, percent uint64
}

// Write implements io.Writer.
func (w reserveWriter) Write(p []byte) (int, error) {
	var fs syscall.Statfs_t
	if err := syscall.Statfs(w.file.Name(), &fs); err != nil {
		return 0, fmt.Errorf("measure free space: %w", err)
	}
	free, total := fs.Bavail*uint64(fs.Bsize), fs.Blocks*uint64(fs.Bsize)
	// Some network file systems report no size.
	if reserve := w.bytes + total/100*w.percent; total > 0 && free < reserve+uint64(len(p)) {
		return 0, fmt.Errorf("%s must keep %d MiB free: %w", filepath.Dir(w.file.Name()), reserve>>20, syscall.ENOSPC)
	}
	return w.file.Write(p)
}
