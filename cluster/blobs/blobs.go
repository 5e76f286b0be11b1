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

// List returns the sorted digests of the stored bundles in the form sha256:HEX.
func (s *Store) List() ([]string, error) {
	digests, err := s.digests()
	list := make([]string, len(digests))
	for i, d := range digests {
		list[i] = d.String()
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

// Sweep deletes the bundles that are not in use and are older than grace, which
// covers the time between storing and registering a bundle.
func (s *Store) Sweep(inUse func(modbundle.Digest) bool, grace time.Duration) (removed int, err error) {
	digests, err := s.digests()
	for _, d := range digests {
		if info, statErr := os.Stat(s.path(d)); statErr != nil || inUse(d) || time.Since(info.ModTime()) < grace {
			continue
		}
		if removeErr := os.Remove(s.path(d)); removeErr != nil {
			err = errors.Join(err, removeErr)
			continue
		}
		removed++
	}
	return removed, err
}
