//go:build linux

package logstore

import (
	"errors"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/health"

	"github.com/hashicorp/raft"
)

// A Store is a Raft log and stable store.
type Store struct {
	cfg       Config
	backend   backend
	cache     *raft.LogCache
	metrics   *metrics
	probe     *health.DiskProbe
	stopProbe func()
	logBytes  atomic.Int64 // as of the latest probe
	reserve   *reserve
	sizes     sizes
	closeOnce sync.Once
	closeErr  error

	mu       sync.Mutex
	mode     mode                       // guarded by mu
	failure  error                      // guarded by mu
	onFatal  func(error)                // guarded by mu
	inFlight map[*pendingWrite]struct{} // guarded by mu
	// truncated is set from the removal of the log's tail until the next append.
	// Guarded by mu.
	truncated bool
}

var (
	_ raft.LogStore    = (*Store)(nil)
	_ raft.StableStore = (*Store)(nil)
)

// keyTerm is the key of Raft's term. Raft panics if it cannot be written.
const keyTerm = "CurrentTerm"

// stableKeys lists every key that Raft sets.
var stableKeys = []string{keyTerm, "LastVoteTerm", "LastVoteCand"}

// Open opens or creates the log in cfg.Dir and verifies all of it. Errors about
// corruption wrap [ErrCorrupt]. The caller must close the Store.
func Open(cfg Config) (*Store, error) {
	cfg = cfg.withDefaults()
	if err := os.MkdirAll(cfg.Dir, 0o700); err != nil {
		return nil, fmt.Errorf("create log directory: %w", err)
	}
	exists, err := Exists(cfg.Dir)
	if err != nil {
		return nil, err
	}
	b, err := openBolt(cfg.Dir, cfg.NoSync, !exists)
	if err != nil {
		return nil, err
	}
	return newStore(cfg, b)
}

// newStore verifies b and takes ownership of it.
func newStore(cfg Config, b backend) (*Store, error) {
	s := &Store{
		cfg: cfg, backend: b, cache: newCache(cacheEntries), metrics: newMetrics(),
		reserve: newReserve(cfg.Dir), inFlight: make(map[*pendingWrite]struct{}),
	}
	if err := s.verify(); err != nil {
		return nil, errors.Join(err, s.backend.Close())
	}
	s.startProbe(s.probeDisk)
	if disk := s.probe.Latest(); disk.Total > 0 && disk.Free < releaseStep {
		// Raft creates a file at startup.
		s.reserve.release(releaseStep, 0)
	}
	return s, nil
}

// Close releases the files, waiting a bounded time for writes in progress. It is
// idempotent.
func (s *Store) Close() error {
	s.closeOnce.Do(func() { s.closeErr = s.close() })
	return s.closeErr
}

func (s *Store) close() error {
	s.stopProbe()
	grace := s.cfg.Stalled
	s.mu.Lock()
	if s.failure != nil {
		grace = closeGrace
	} else {
		s.failure = errClosed
	}
	s.mu.Unlock()
	done := make(chan error, 1)
	go func() { done <- catchPanic(s.backend.Close) }()
	select {
	case err := <-done:
		return err
	case <-time.After(grace):
		return fmt.Errorf("close log in %s: timed out waiting for a write", s.cfg.Dir)
	}
}

// closeGrace bounds closing a failed store.
const closeGrace = time.Second

// FirstIndex implements raft.LogStore.
func (s *Store) FirstIndex() (uint64, error) { return s.index(s.backend.FirstIndex) }

// LastIndex implements raft.LogStore.
func (s *Store) LastIndex() (uint64, error) { return s.index(s.backend.LastIndex) }

func (s *Store) index(query func() (uint64, error)) (i uint64, err error) {
	if err := s.failed(); err != nil {
		return 0, s.abort(err)
	}
	err = catchPanic(func() (err error) { i, err = query(); return err })
	return i, s.readResult("the index of the log", err)
}

// readResult treats every read error except raft.ErrLogNotFound as fatal.
func (s *Store) readResult(item string, err error) error {
	if err == nil || errors.Is(err, raft.ErrLogNotFound) {
		return err
	}
	if failure := s.failed(); failure != nil {
		return s.abort(failure)
	}
	err = corrupt(s.backend.file(), item, err)
	s.fail(err)
	return s.abort(err)
}

// GetLog implements raft.LogStore. The data of the entry is shared: it must
// not be modified.
func (s *Store) GetLog(index uint64, l *raft.Log) error {
	if s.cache.GetLog(index, l) == nil {
		return nil
	}
	if err := s.failed(); err != nil {
		return s.abort(err)
	}
	return s.readResult(fmt.Sprintf("log entry %d", index), s.read(index, l))
}

// read reads and verifies an entry.
func (s *Store) read(index uint64, l *raft.Log) error {
	*l = raft.Log{}
	err := catchPanic(func() error { return s.backend.GetLog(index, l) })
	if err == nil {
		err = unseal(l, index)
	}
	return err
}

// StoreLog implements raft.LogStore.
func (s *Store) StoreLog(l *raft.Log) error { return s.StoreLogs([]*raft.Log{l}) }

// StoreLogs implements raft.LogStore. The data of the entries is shared: it
// must not be modified afterwards.
func (s *Store) StoreLogs(logs []*raft.Log) error {
	sealed, stored := make([]raft.Log, len(logs)), make([]*raft.Log, len(logs))
	for i, l := range logs {
		sealed[i] = seal(l)
		stored[i] = &sealed[i]
	}
	err := s.write(opAppend, func() error { return s.backend.StoreLogs(stored) })
	if err != nil {
		s.mu.Lock()
		truncated := s.truncated
		s.mu.Unlock()
		if truncated {
			// Raft still caches the last index from before the truncation and would never
			// recover.
			return s.fatalWrite("entries after truncation", err)
		}
		return fmt.Errorf("store %d log entries in %s: %w", len(logs), s.backend.file(), err)
	}
	s.mu.Lock()
	s.truncated = false
	s.mu.Unlock()
	_ = s.cache.StoreLogs(logs) // the cache cannot fail
	for _, l := range logs {
		s.sizes.add(l)
	}
	return nil
}

// DeleteRange implements raft.LogStore.
func (s *Store) DeleteRange(first, last uint64) error {
	_ = s.cache.DeleteRange(first, last) // the cache cannot fail
	end, err := s.LastIndex()
	if err != nil {
		return err
	}
	err = s.write(opDelete, func() error { return s.backend.DeleteRange(first, last) })
	if err != nil {
		return fmt.Errorf("remove log entries %d to %d from %s: %w", first, last, s.backend.file(), err)
	}
	s.sizes.remove(first, last)
	if last >= end {
		s.mu.Lock()
		s.truncated = true
		s.mu.Unlock()
	}
	return nil
}

// write runs do and classifies its error.
func (s *Store) write(op string, do func() error) error {
	if err := s.failed(); err != nil {
		return s.abort(err)
	}
	p := s.beginWrite()
	err := s.withReserve(func() error { return catchPanic(do) })
	s.metrics.observeWrite(op, s.endWrite(p), err)
	if failure := s.failed(); failure != nil {
		return s.abort(failure)
	}
	var pan panicError
	switch {
	case err == nil:
		return nil
	case errors.As(err, &pan):
		err = corrupt(s.backend.file(), "the log", err)
		s.fail(err)
		return s.abort(err)
	case isIOError(err):
		return s.fatalWrite(op, err)
	}
	return err
}

// fatalWrite fails the store after a write error that Raft cannot recover from.
func (s *Store) fatalWrite(item string, err error) error {
	err = writeFailed(s.cfg.Dir, item, err)
	s.fail(err)
	return s.abort(err)
}
