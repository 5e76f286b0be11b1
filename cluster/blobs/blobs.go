//go:build linux

package blobs

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"sync"
	"time"

	"trivet/internal/module/modbundle"
	"trivet/internal/sys/fsutil"
)

// Store is a directory of bundles. It is safe for concurrent use.
type Store struct {
	// CheckRoom, if set, returns an error with the code FailedPrecondition if a bundle of the given size does not fit.
	CheckRoom func(d modbundle.Digest, bytes int64) error

	dir string
	// locks serializes access to a file, by the first byte of its digest.
	locks [256]sync.Mutex
	// verified maps a digest to the fs.FileInfo that its file had when it was last read.
	verified sync.Map
	// stored maps a digest to the time of its last Put, and opened stands for that of any other. Unlike
	// the dates of files, these do not move with the wall clock.
	stored sync.Map
	opened time.Time
}

// tempPrefix starts the names of the temporary files of [fsutil.WriteFile].
const tempPrefix = ".tmp-"

// Open opens or creates a store and deletes temporary files left by a crash.
func Open(dir string) (*Store, error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, fmt.Errorf("open bundle store: %w", err)
	}
	leftovers, err := filepath.Glob(filepath.Join(dir, tempPrefix+"*"))
	for _, path := range leftovers {
		err = errors.Join(err, os.Remove(path))
	}
	if err != nil {
		return nil, fmt.Errorf("open bundle store: %w", err)
	}
	return &Store{dir: dir, opened: time.Now()}, nil
}

func (s *Store) path(d modbundle.Digest) string {
	return filepath.Join(s.dir, hex.EncodeToString(d[:]))
}

func (s *Store) lock(d modbundle.Digest) (unlock func()) {
	s.locks[d[0]].Lock()
	return s.locks[d[0]].Unlock
}

// Put stores a bundle durably, replacing a corrupt copy. It restarts the grace period
// of [Store.Sweep].
func (s *Store) Put(d modbundle.Digest, raw []byte) error {
	defer s.lock(d)()
	if _, err := s.readLocked(d); err == nil {
		s.stored.Store(d, time.Now())
		return fsutil.SyncDir(s.dir)
	}
	if s.CheckRoom != nil {
		if err := s.CheckRoom(d, int64(len(raw))); err != nil {
			return err
		}
	}
	if err := os.MkdirAll(s.dir, 0o700); err != nil {
		return fmt.Errorf("store bundle %s: %w", d, err)
	}
	if err := fsutil.WriteFile(s.path(d), raw, 0o600); err != nil {
		return fmt.Errorf("store bundle %s: %w", d, err)
	}
	s.stored.Store(d, time.Now())
	return nil
}

// Get returns a bundle. If it is missing or corrupt, the error wraps
// [fs.ErrNotExist]. A corrupt file is deleted so that it can be fetched again.
func (s *Store) Get(d modbundle.Digest) ([]byte, error) {
	defer s.lock(d)()
	return s.readLocked(d)
}

func (s *Store) readLocked(d modbundle.Digest) ([]byte, error) {
	s.verified.Delete(d)
	info, err := os.Stat(s.path(d))
	if err != nil {
		return nil, fmt.Errorf("read bundle %s: %w", d, err)
	}
	raw, err := os.ReadFile(s.path(d))
	if err != nil {
		return nil, fmt.Errorf("read bundle %s: %w", d, err)
	}
	if sha256.Sum256(raw) != d {
		return nil, errors.Join(fmt.Errorf("bundle %s is corrupt: %w", d, fs.ErrNotExist), os.Remove(s.path(d)))
	}
	s.verified.Store(d, info)
	return raw, nil
}

// isIntact verifies a bundle unless its file looks unchanged since the last time.
func (s *Store) isIntact(d modbundle.Digest) bool {
	cached, _ := s.verified.Load(d)
	if was, ok := cached.(fs.FileInfo); ok {
		if is, err := os.Stat(s.path(d)); err == nil && is.Size() == was.Size() && is.ModTime().Equal(was.ModTime()) {
			return true
		}
	}
	_, err := s.Get(d)
	return err == nil
}

// digests returns the digests of the stored bundles in ascending order.
func (s *Store) digests() ([]modbundle.Digest, error) {
	entries, err := os.ReadDir(s.dir)
	if err != nil {
		return nil, fmt.Errorf("list bundles: %w", err)
	}
	var digests []modbundle.Digest
	for _, e := range entries {
		if raw, err := hex.DecodeString(e.Name()); err == nil && len(raw) == sha256.Size {
			digests = append(digests, modbundle.Digest(raw))
		}
	}
	return digests, nil
}

// List returns the sorted digests of the intact bundles in the form sha256:HEX.
// Damage that changes neither size nor modification time is left to [Store.Scrub].
func (s *Store) List() ([]string, error) {
	digests, err := s.digests()
	var list []string
	for _, d := range digests {
		if s.isIntact(d) {
			list = append(list, d.String())
		}
	}
	return list, err
}

// Scrub deletes corrupt bundles and reports them in its error. It stops early if ctx
// is done.
func (s *Store) Scrub(ctx context.Context) error {
	digests, err := s.digests()
	for _, d := range digests {
		if ctx.Err() != nil {
			break
		}
		_, getErr := s.Get(d)
		err = errors.Join(err, getErr)
	}
	return err
}

func (s *Store) age(d modbundle.Digest) time.Duration {
	if at, ok := s.stored.Load(d); ok {
		return time.Since(at.(time.Time))
	}
	return time.Since(s.opened)
}

// Sweep deletes the bundles that are not in use and are older than grace, which
// covers the time between storing and registering a bundle.
func (s *Store) Sweep(inUse func(modbundle.Digest) bool, grace time.Duration) (removed int, err error) {
	digests, err := s.digests()
	for _, d := range digests {
		unlock := s.lock(d)
		if s.age(d) >= grace && !inUse(d) {
			s.verified.Delete(d)
			s.stored.Delete(d)
			if removeErr := os.Remove(s.path(d)); removeErr != nil {
				err = errors.Join(err, removeErr)
			} else {
				removed++
			}
		}
		unlock()
	}
	return removed, err
}
