package actors

import "sync"

// A set collects work for an actor. Unlike a mailbox it never rejects one, and
// it is bounded by the number of rows. It is safe for concurrent use.
type set[K comparable] struct {
	mu   sync.Mutex
	keys map[K]struct{} // guarded by mu
}

func (s *set[K]) add(key K) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.keys == nil {
		s.keys = make(map[K]struct{})
	}
	s.keys[key] = struct{}{}
}

// drain returns the keys and empties the set.
func (s *set[K]) drain() map[K]struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	keys := s.keys
	s.keys = nil
	return keys
}
