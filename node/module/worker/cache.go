//go:build linux

package worker

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"trivet/internal/build"
	"trivet/internal/runtime/panics"
)

const (
	// The bounds of the cache, apart from the guests that are being compiled. The machine code of a guest
	// in Go takes 20 MB or more.
	maxCachedGuests = 16
	maxCacheBytes   = 256 << 20
	// maxCacheWait is about what compiling would take. A stalled disk must not hold up a module for longer.
	maxCacheWait = 2 * time.Second
)

// A codeCache has a directory for the machine code of each recent guest. A worker uses it while it is
// still root. By the time that a guest runs, its process belongs to another user and cannot open files.
type codeCache struct {
	dir  string        // empty if there is no cache
	busy chan struct{} // a lock that can be given up on
}

// find returns the directory for a guest, which may be nil, or "" if the worker must do without one.
func (c codeCache) find(guest []byte) string {
	if c.dir == "" || guest == nil {
		return ""
	}
	timeout := time.After(maxCacheWait)
	select {
	case c.busy <- struct{}{}:
	case <-timeout:
		return ""
	}
	// Another version of trivet generates other code.
	dir := filepath.Join(c.dir, fmt.Sprintf("%x", sha256.Sum256(slices.Concat(guest, []byte(build.Version)))))
	result := make(chan error, 1)
	go func() {
		defer func() { <-c.busy }()
		result <- panics.Try(func() error { return c.touch(dir) })
	}()
	select {
	case err := <-result:
		if err == nil {
			return dir
		}
	case <-timeout:
	}
	return ""
}

// touch makes dir the most recently used entry, and removes the oldest entries beyond the limits.
func (c codeCache) touch(dir string) error {
	if err := errors.Join(os.MkdirAll(dir, 0o700), os.Chtimes(dir, time.Time{}, time.Now())); err != nil {
		return err
	}
	entries, err := os.ReadDir(c.dir)
	var infos []fs.FileInfo
	for _, entry := range entries {
		if info, err := entry.Info(); err == nil {
			infos = append(infos, info)
		}
	}
	slices.SortFunc(infos, func(a, b fs.FileInfo) int { return b.ModTime().Compare(a.ModTime()) })
	var bytes int64
	for i, info := range infos {
		path := filepath.Join(c.dir, info.Name())
		bytes += measure(path)
		if isSurplus := i >= maxCachedGuests || bytes > maxCacheBytes; isSurplus && path != dir {
			err = errors.Join(err, os.RemoveAll(path))
		}
	}
	return err
}

// measure returns the size of the files under dir. It skips those that a worker has just renamed or removed.
func measure(dir string) (bytes int64) {
	_ = filepath.Walk(dir, func(_ string, info fs.FileInfo, err error) error {
		if err == nil && !info.IsDir() {
			bytes += info.Size()
		}
		return nil
	})
	return bytes
}
