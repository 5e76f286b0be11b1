//go:build linux

package rbac

import (
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/util/sets"
)

// A store has the entries of one resource. It is safe for concurrent use.
type store struct {
	resource string
	synced   atomic.Bool

	mu      sync.RWMutex
	entries map[types.NamespacedName]*entry // guarded by mu
	// bySubject has the bindings by subject key. Guarded by mu.
	bySubject map[string]sets.Set[*entry]
}

func newStore(resource string) *store {
	return &store{resource: resource, entries: map[types.NamespacedName]*entry{}, bySubject: map[string]sets.Set[*entry]{}}
}

// set stores e, or deletes the entry if e is nil.
func (s *store) set(name types.NamespacedName, e *entry) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.removeLocked(name)
	if e != nil {
		s.addLocked(e)
	}
}

func (s *store) replace(entries []*entry) {
	s.mu.Lock()
	defer s.mu.Unlock()
	clear(s.entries)
	clear(s.bySubject)
	for _, e := range entries {
		s.addLocked(e)
	}
	s.synced.Store(true)
}

func (s *store) addLocked(e *entry) {
	s.entries[e.NamespacedName] = e
	for _, key := range e.subjects {
		if s.bySubject[key] == nil {
			s.bySubject[key] = sets.New[*entry]()
		}
		s.bySubject[key].Insert(e)
	}
}

func (s *store) removeLocked(name types.NamespacedName) {
	e := s.entries[name]
	if e == nil {
		return
	}
	delete(s.entries, name)
	for _, key := range e.subjects {
		delete(s.bySubject[key], e)
		if len(s.bySubject[key]) == 0 {
			delete(s.bySubject, key)
		}
	}
}

// get returns an entry, or nil.
func (s *store) get(name types.NamespacedName) *entry {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.entries[name]
}

func (s *store) list() []*entry {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return slices.Collect(maps.Values(s.entries))
}

// appendBound appends the bindings of a subject.
func (s *store) appendBound(bound []*entry, subject string) []*entry {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return slices.AppendSeq(bound, maps.Keys(s.bySubject[subject]))
}
