package fsutil

import (
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"trivet/internal/runtime/panics"
)

const (
	// saveRetryDelay is the pause after a write in the background has failed.
	saveRetryDelay = time.Second
	// savePatience is how long a write may take before nobody waits for it any more.
	savePatience = 5 * time.Second
)

// saves is shared by the process, like the disk.
var saves saver

// SaveInBackground keeps all later calls of [Save] in this process from waiting for the disk. Their
// failures are logged and retried. Call flush before exiting; it is [AwaitSaved] for all paths.
func SaveInBackground(logger *slog.Logger) (flush func()) { return saves.start(logger) }

// Save calls write, which stores a copy of what the process has in memory at path, and returns its result.
//
// After [SaveInBackground], it returns nil at once. The writes of a path then run in order, and only
// the latest one waits for its turn. write must own the data that it uses.
func Save(path string, write func() error) error { return saves.save(path, write) }

// AwaitSaved returns the result of the latest [Save] of path in the background. It fails as soon as
// a write has taken several seconds, so a stalled disk delays only the first call.
func AwaitSaved(path string) error { return saves.await(path) }

type saver struct {
	mu      sync.Mutex
	logger  *slog.Logger        // guarded by mu; nil while saves are synchronous
	pending map[string]*saveJob // guarded by mu; each has a goroutine
}

// A saveJob is the state of a path that has yet to be written. The saver's mutex guards it.
type saveJob struct {
	write    func() error
	replaced bool      // write has changed since began
	began    time.Time // of the latest attempt
	err      error     // of the latest attempt that has ended
}

func (s *saver) start(logger *slog.Logger) (flush func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.logger == nil {
		s.pending = map[string]*saveJob{}
	}
	s.logger = logger
	return func() {
		s.mu.Lock()
		paths := slices.Collect(maps.Keys(s.pending))
		s.mu.Unlock()
		for _, path := range paths {
			_ = s.await(path) // a broken disk must not prevent the exit
		}
	}
}

func (s *saver) save(path string, write func() error) error {
	s.mu.Lock()
	if s.logger == nil {
		s.mu.Unlock()
		return write()
	}
	defer s.mu.Unlock()
	job := s.pending[path]
	if job == nil {
		job = &saveJob{began: time.Now()}
		s.pending[path] = job
		go s.run(path, job)
	}
	job.write, job.replaced = write, true
	return nil
}

// run returns when the latest write of job has succeeded.
func (s *saver) run(path string, job *saveJob) {
	for done := false; !done; {
		s.mu.Lock()
		write := job.write
		job.replaced, job.began = false, time.Now()
		s.mu.Unlock()

		err := panics.Try(write)

		s.mu.Lock()
		if err != nil && job.err == nil {
			s.logger.Warn("failed to save state; retrying", "path", path, "err", err)
		}
		job.err, done = err, err == nil && !job.replaced
		if done {
			delete(s.pending, path)
		}
		s.mu.Unlock()
		if err != nil {
			time.Sleep(saveRetryDelay)
		}
	}
}

func (s *saver) await(path string) error {
	for {
		if waiting, err := s.poll(path); !waiting {
			return err
		}
		time.Sleep(lockPollInterval)
	}
}

func (s *saver) poll(path string) (waiting bool, _ error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch job := s.pending[path]; {
	case job == nil:
		return false, nil
	case time.Since(job.began) > savePatience:
		return false, fmt.Errorf("write %s: the disk does not respond", path)
	default:
		return job.err == nil, job.err
	}
}
