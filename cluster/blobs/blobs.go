// Package blobs keeps the bytes of bundles on a server's disk, by their digests. What the
// replicated state says of a bundle is elsewhere; bytes that it does not name any more are
// swept after a while.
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

// partial is the beginning of names of files that are being written.
const partial = ".tmp-"

// Open opens a directory, or makes it. What a crash has left half written is removed.
func Open(dir string) (*Store, error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, fmt.Errorf("keep bundles: %w", err)
	}
	left, err := filepath.Glob(filepath.Join(dir, partial+"*"))
	for _, path := range left {
		err = errors.Join(err, os.Remove(path))
	}
	if err != nil {
		return nil, fmt.Errorf("keep bundles: %w", err)
	}
	return &Store{dir}, nil
}

func (s *Store) path(d modbundle.Digest) string {
	return filepath.Join(s.dir, hex.EncodeToString(d[:]))
}

// Put keeps a bundle. It is on the disk when it returns.
func (s *Store) Put(d modbundle.Digest, raw []byte) error {
	if _, err := os.Stat(s.path(d)); err == nil {
		return nil
	}
	if err := fsutil.WriteFile(s.path(d), raw, 0o600); err != nil {
		return fmt.Errorf("store bundle %s: %w", d, err)
	}
	return nil
}

// Get returns a bundle, or an error that is fs.ErrNotExist. One that is damaged is removed,
// so that it can be had from elsewhere.
func (s *Store) Get(d modbundle.Digest) ([]byte, error) {
	raw, err := os.ReadFile(s.path(d))
	if err != nil {
		return nil, fmt.Errorf("read bundle %s: %w", d, err)
	}
	if sha256.Sum256(raw) != d {
		return nil, errors.Join(fmt.Errorf("bundle %s is damaged on the disk: %w", d, fs.ErrNotExist), os.Remove(s.path(d)))
	}
	return raw, nil
}

// Sweep removes bundles that nobody wants and that are older than grace: one may have been
// stored a moment before the state names it.
func (s *Store) Sweep(wanted func(modbundle.Digest) bool, grace time.Duration) (removed int, err error) {
	entries, err := os.ReadDir(s.dir)
	if err != nil {
		return 0, fmt.Errorf("sweep bundles: %w", err)
	}
	for _, e := range entries {
		raw, err2 := hex.DecodeString(e.Name())
		info, err3 := e.Info()
		if err2 != nil || err3 != nil || len(raw) != sha256.Size || wanted(modbundle.Digest(raw)) || time.Since(info.ModTime()) < grace {
			continue
		}
		if err2 := os.Remove(filepath.Join(s.dir, e.Name())); err2 != nil {
			err = errors.Join(err, err2)
			continue
		}
		removed++
	}
	return removed, err
}
