// Package blobs stores module bundles on a server's disk, addressed by digest.
// Their metadata is in the replicated state.
package blobs

import (
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"trivet/internal/fsutil"
	"trivet/internal/modbundle"
)

// Store is a directory of bundles. It is safe for concurrent use.
type Store struct{ dir string }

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
	return &Store{dir}, nil
}

func (s *Store) path(d modbundle.Digest) string {
	return filepath.Join(s.dir, hex.EncodeToString(d[:]))
}

// Put stores a bundle durably.
func (s *Store) Put(d modbundle.Digest, raw []byte) error {
	if _, err := os.Stat(s.path(d)); err == nil {
		return nil
	}
	if err := fsutil.WriteFile(s.path(d), raw, 0o600); err != nil {
		return fmt.Errorf("store bundle %s: %w", d, err)
	}
	return nil
}

// Get returns a bundle. If it is missing or corrupt, the error wraps
// [fs.ErrNotExist]. A corrupt file is deleted so that it can be fetched again.
func (s *Store) Get(d modbundle.Digest) ([]byte, error) {
	raw, err := os.ReadFile(s.path(d))
	if err != nil {
		return nil, fmt.Errorf("read bundle %s: %w", d, err)
	}
	if sha256.Sum256(raw) != d {
		return nil, errors.Join(fmt.Errorf("bundle %s is corrupt: %w", d, fs.ErrNotExist), os.Remove(s.path(d)))
	}
	return raw, nil
}

// Sweep deletes the bundles that are not in use and are older than grace, which
// covers the time between storing and registering a bundle.
func (s *Store) Sweep(inUse func(modbundle.Digest) bool, grace time.Duration) (removed int, err error) {
	entries, err := os.ReadDir(s.dir)
	if err != nil {
		return 0, fmt.Errorf("sweep bundles: %w", err)
	}
	for _, e := range entries {
		raw, entryErr := hex.DecodeString(e.Name())
		info, statErr := e.Info()
		if entryErr != nil || statErr != nil || len(raw) != sha256.Size || inUse(modbundle.Digest(raw)) || time.Since(info.ModTime()) < grace {
			continue
		}
		if entryErr := os.Remove(filepath.Join(s.dir, e.Name())); entryErr != nil {
			err = errors.Join(err, entryErr)
			continue
		}
		removed++
	}
	return removed, err
}
