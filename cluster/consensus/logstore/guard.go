//go:build linux

package logstore

import (
	"errors"
	"runtime"
	"runtime/debug"
	"sync"
	"time"
)

// catchPanic calls do and converts panics to errors, including memory faults from a
// truncated or unreadable mapped file.
func catchPanic(do func() error) (err error) {
	old := debug.SetPanicOnFault(true)
	defer debug.SetPanicOnFault(old)
	defer func() {
		if p := recover(); p != nil {
			err = panicError{p}
		}
	}()
	return do()
}

// A pendingWrite is a write in progress.
type pendingWrite struct{ start time.Time }

// beginWrite makes a write visible to oldestWrite until endWrite.
func (s *Store) beginWrite() *pendingWrite {
	p := &pendingWrite{start: time.Now()}
	s.mu.Lock()
	s.inFlight[p] = struct{}{}
	s.mu.Unlock()
	return p
}

// endWrite returns the write's duration.
func (s *Store) endWrite(p *pendingWrite) time.Duration {
	s.mu.Lock()
	delete(s.inFlight, p)
	s.mu.Unlock()
	return time.Since(p.start)
}

// oldestWrite returns the age of the oldest write in progress, or 0.
func (s *Store) oldestWrite() (age time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for p := range s.inFlight {
		age = max(age, time.Since(p.start))
	}
	return age
}

// Abort disables the store because a write of the caller's failed that Raft depends on. Like
// the store's own fatal errors, it returns only before [Store.Serve].
func (s *Store) Abort(item string, err error) error { return s.fatalWrite(item, err) }

// fail disables the store. Only the first error is kept.
func (s *Store) fail(err error) {
	s.mu.Lock()
	first := s.failure == nil
	if first {
		s.failure = err
	}
	notify := s.onFatal
	if s.mode != serving {
		notify = nil
	}
	s.mu.Unlock()
	if first && notify != nil {
		notify(err)
	}
}

// failed returns the error that disabled the store, if any.
func (s *Store) failed() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.failure
}

// abort ends an operation whose error Raft would ignore or panic on. Once Serve has
// been called it exits the goroutine, running deferred calls. Before that it
// returns err.
func (s *Store) abort(err error) error {
	s.mu.Lock()
	mode := s.mode
	s.mu.Unlock()
	if mode != standalone {
		runtime.Goexit()
	}
	return err
}

// A mode determines how fatal errors are delivered.
type mode int

const (
	standalone mode = iota // errors are returned
	starting               // Raft is starting
	serving                // Raft is running
)

// Serve runs start, which passes the store to Raft, on a new goroutine and waits
// for it. A fatal error or panic during start is returned. Afterward, a fatal error
// exits the calling goroutine and is passed once to onFatal, which must not block.
// Serve must be called at most once.
func (s *Store) Serve(onFatal func(error), start func() error) error {
	s.mu.Lock()
	s.mode, s.onFatal = starting, onFatal
	s.mu.Unlock()
	// returned stays false if start exits through abort.
	var err error
	returned := false
	var wg sync.WaitGroup
	wg.Go(func() {
		err = catchPanic(start)
		returned = true
	})
	wg.Wait()
	s.mu.Lock()
	failure := s.failure
	s.mode = serving
	s.mu.Unlock()
	var p panicError
	switch {
	case !returned:
		return failure
	case errors.As(err, &p) && failure == nil:
		return corrupt(s.backend.file(), "the log", p)
	case err == nil && failure != nil:
		// One of Raft's background goroutines hit the failure.
		onFatal(failure)
	}
	return err
}
