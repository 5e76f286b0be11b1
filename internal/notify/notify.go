// Package notify lets goroutines wait for a change in a select statement, which [sync.Cond] does not.
package notify

import "sync"

// A Signal wakes any number of waiters. The zero value is ready to use, and must not be copied
// afterward. It is safe for concurrent use.
//
// To miss no change, a waiter calls Next before it reads the state, or under the state's lock.
type Signal struct {
	mu   sync.Mutex
	next chan struct{} // nil if nobody waits
}

// Next returns a channel that the next call of Broadcast closes.
func (s *Signal) Next() <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.next == nil {
		s.next = make(chan struct{})
	}
	return s.next
}

// Broadcast wakes the current waiters. It does not block.
func (s *Signal) Broadcast() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.next != nil {
		close(s.next)
		s.next = nil
	}
}
