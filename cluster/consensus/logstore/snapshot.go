//go:build linux

package logstore

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/health"
	"trivet/internal/runtime/panics"
)

// Names in the directory of a raft.FileSnapshotStore.
const (
	snapshotDir   = "snapshots"
	snapshotMeta  = "meta.json"
	snapshotState = "state.bin"
	snapshotTemp  = ".tmp"
)

// Snapshots wraps a raft.FileSnapshotStore to remove incomplete snapshots and
// verify the latest.
type Snapshots struct {
	store *raft.FileSnapshotStore
	dir   string
	log   hclog.Logger

	// writing holds the IDs of snapshots in progress; a local snapshot may overlap one
	// from the leader. filesMu guards it and the creation and cleanup of directories.
	filesMu sync.Mutex
	writing map[string]bool

	mu sync.Mutex
	// latest is the error of the newest snapshot, taken or read; guarded by mu.
	latest error
	closed bool // guarded by mu
	wg     sync.WaitGroup
}

var _ raft.SnapshotStore = (*Snapshots)(nil)

// OpenSnapshots opens the snapshot store in dir, which retains keep snapshots, and
// removes incomplete ones. It fails if the latest is corrupt, because the log may
// not reach back to the previous one. The caller must close the result.
func OpenSnapshots(dir string, keep int, logger hclog.Logger) (*Snapshots, error) {
	if logger == nil {
		logger = hclog.NewNullLogger()
	}
	s := &Snapshots{dir: filepath.Join(dir, snapshotDir), log: logger, writing: make(map[string]bool)}
	if err := os.MkdirAll(s.dir, 0o700); err != nil {
		return nil, fmt.Errorf("create snapshot directory: %w", err)
	}
	if err := s.removeIncomplete(); err != nil {
		return nil, fmt.Errorf("clean up snapshots in %s: %w", s.dir, err)
	}
	var err error
	s.store, err = raft.NewFileSnapshotStoreWithLogger(dir, keep, logger)
	if err != nil {
		return nil, fmt.Errorf("open the snapshots in %s: %w", s.dir, err)
	}
	ids, err := s.ids()
	if err != nil {
		return nil, err
	}
	if len(ids) > 0 {
		if err := s.check(ids[0]); err != nil {
			return nil, err
		}
	}
	return s, nil
}

// snapshotOrder parses the term, index and time in a snapshot ID.
func snapshotOrder(id string) (order [3]uint64, ok bool) {
	parts := strings.Split(id, "-")
	if len(parts) != len(order) {
		return order, false
	}
	for i, p := range parts {
		n, err := strconv.ParseUint(p, 10, 64)
		if err != nil {
			return order, false
		}
		order[i] = n
	}
	return order, true
}

// ids returns the IDs of finished snapshots, newest first.
func (s *Snapshots) ids() ([]string, error) {
	entries, err := os.ReadDir(s.dir)
	if err != nil {
		return nil, fmt.Errorf("list the snapshots: %w", err)
	}
	var out []string
	for _, e := range entries {
		if _, ok := snapshotOrder(e.Name()); ok && e.IsDir() {
			out = append(out, e.Name())
		}
	}
	slices.SortFunc(out, func(a, b string) int {
		x, _ := snapshotOrder(a)
		y, _ := snapshotOrder(b)
		return -slices.Compare(x[:], y[:])
	})
	return out, nil
}

// removeIncomplete deletes partially written and partially deleted snapshots, which
// Raft would keep forever. filesMu must be held once s is shared.
func (s *Snapshots) removeIncomplete() error {
	if err := s.removeUnfinished(); err != nil {
		return err
	}
	return s.removePartiallyDeleted()
}

// removeUnfinished deletes the temporary directories of the snapshots that nobody is writing.
func (s *Snapshots) removeUnfinished() error {
	entries, err := os.ReadDir(s.dir)
	if err != nil {
		return err
	}
	for _, e := range entries {
		id, temp := strings.CutSuffix(e.Name(), snapshotTemp)
		if !temp || !e.IsDir() {
			continue
		}
		if _, ok := snapshotOrder(id); !ok || s.writing[id] {
			continue
		}
		s.log.Info("removing an unfinished snapshot", "name", e.Name())
		path := filepath.Join(s.dir, e.Name())
		// A failed Raft sink leaves its file open, so unlinking alone frees no space.
		_ = os.Truncate(filepath.Join(path, snapshotState), 0)
		if err := os.RemoveAll(path); err != nil {
			return err
		}
	}
	return nil
}

// removePartiallyDeleted deletes the snapshots that lack a file, except for the newest.
func (s *Snapshots) removePartiallyDeleted() error {
	ids, err := s.ids()
	if err != nil || len(ids) == 0 {
		return err
	}
	for _, id := range ids[1:] {
		path := filepath.Join(s.dir, id)
		_, errMeta := os.Stat(filepath.Join(path, snapshotMeta))
		_, errState := os.Stat(filepath.Join(path, snapshotState))
		if errors.Is(cmp.Or(errMeta, errState), os.ErrNotExist) {
			s.log.Info("removing partially deleted snapshot", "name", id)
			if err := os.RemoveAll(path); err != nil {
				return err
			}
		}
	}
	return nil
}

// check reads a snapshot to its end and compares its checksum.
func (s *Snapshots) check(id string) error {
	_, r, err := s.store.Open(id)
	if err != nil {
		return errs.New(codes.DataLoss, ReasonCorrupt, "the newest snapshot %s is damaged: %w",
			filepath.Join(s.dir, id), corruptionError{err}).WithHint("%s", rejoinHint)
	}
	return r.Close()
}

// Create implements raft.SnapshotStore.
func (s *Snapshots) Create(
	version raft.SnapshotVersion, index, term uint64, c raft.Configuration, configIndex uint64, t raft.Transport,
) (raft.SnapshotSink, error) {
	s.filesMu.Lock()
	defer s.filesMu.Unlock()
	sink, err := s.store.Create(version, index, term, c, configIndex, t)
	if err != nil {
		// Free the space of the partial snapshot.
		err = errors.Join(fmt.Errorf("create snapshot in %s: %w", s.dir, err), s.removeIncomplete())
		s.recordResult(err)
		return nil, err
	}
	s.writing[sink.ID()] = true
	return &snapshotSink{SnapshotSink: sink, s: s}, nil
}

// List implements raft.SnapshotStore.
func (s *Snapshots) List() ([]*raft.SnapshotMeta, error) { return s.store.List() }

// Open implements raft.SnapshotStore.
func (s *Snapshots) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	meta, r, err := s.store.Open(id)
	if err != nil {
		err = fmt.Errorf("open snapshot %s in %s: %w", id, s.dir, err)
		if ids, errList := s.ids(); errList != nil || len(ids) == 0 || ids[0] == id {
			s.recordResult(corruptionError{err})
		}
	}
	return meta, r, err
}

func (s *Snapshots) recordResult(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.latest = err
}

// verifyAsync checks a new snapshot in the background, because a follower's Raft
// loop blocks on the sink's Close.
func (s *Snapshots) verifyAsync(id string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return
	}
	s.wg.Go(func() {
		err := panics.Try(func() error { return s.check(id) })
		// A newer snapshot may have replaced it.
		if errors.Is(err, os.ErrNotExist) {
			return
		}
		s.recordResult(err)
	})
}

// Problems reports a failure to write or read the latest snapshot, which prevents a
// leader from catching up followers.
func (s *Snapshots) Problems() []health.Check {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.latest == nil {
		return nil
	}
	c := health.Check{Name: "disk", Level: health.Warning, Message: s.latest.Error(), Hint: "check the kernel log for disk errors"}
	switch {
	case errors.Is(s.latest, ErrCorrupt):
		c.Hint += "; the next successful snapshot replaces this one"
	case isFull(s.latest):
		c.Level, c.Hint = health.Critical, "free up space on the file system of "+s.dir
	}
	return []health.Check{c}
}

// LacksSpace reports whether the latest snapshot has failed because the disk is full.
func (s *Snapshots) LacksSpace() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return isFull(s.latest)
}

// Latest returns the description of the newest snapshot, or nil.
func (s *Snapshots) Latest() *raft.SnapshotMeta {
	if all, err := s.List(); err == nil && len(all) > 0 {
		return all[0]
	}
	return nil
}

// DropOlder deletes all snapshots but the newest, which makes room for the next one.
func (s *Snapshots) DropOlder() error {
	s.filesMu.Lock()
	defer s.filesMu.Unlock()
	ids, err := s.ids()
	for i := 1; i < len(ids); i++ {
		err = errors.Join(err, os.RemoveAll(filepath.Join(s.dir, ids[i])))
	}
	return err
}

// Close waits for background verification. Snapshots remain readable.
func (s *Snapshots) Close() error {
	s.mu.Lock()
	s.closed = true
	s.mu.Unlock()
	s.wg.Wait()
	return nil
}

// snapshotSink removes its files if the snapshot fails.
type snapshotSink struct {
	raft.SnapshotSink
	s *Snapshots
	// err is the first error of a write.
	err error
}

// Write implements io.Writer.
func (k *snapshotSink) Write(p []byte) (int, error) {
	n, err := k.SnapshotSink.Write(p)
	k.err = cmp.Or(k.err, err)
	return n, err
}

// Close commits the snapshot.
func (k *snapshotSink) Close() error {
	err := k.SnapshotSink.Close()
	cleanupErr := k.s.finishWrite(k.ID())
	if err != nil {
		err = errors.Join(fmt.Errorf("finish snapshot %s in %s: %w", k.ID(), k.s.dir, err), cleanupErr)
		k.s.recordResult(err)
		return err
	}
	k.s.verifyAsync(k.ID())
	return nil
}

// Cancel discards the snapshot.
func (k *snapshotSink) Cancel() error {
	if k.err != nil {
		k.s.recordResult(fmt.Errorf("write snapshot %s in %s: %w", k.ID(), k.s.dir, k.err))
	}
	// If this fails, finishWrite removes the files.
	_ = k.SnapshotSink.Cancel()
	return k.s.finishWrite(k.ID())
}

// finishWrite marks a snapshot as no longer in progress and cleans up.
func (s *Snapshots) finishWrite(id string) error {
	s.filesMu.Lock()
	defer s.filesMu.Unlock()
	delete(s.writing, id)
	return s.removeIncomplete()
}
