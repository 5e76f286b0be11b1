//go:build linux

package rbac

import (
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/util/sets"

	"trivet/cluster/kubernetes/feed"
)

// maxBindings bounds the bindings of one subject that are read in each namespace. Whoever
// administers a namespace can bind all users, and their calls must not pay for that.
const maxBindings = 128

// A store has the entries of one resource. It is safe for concurrent use.
type store struct {
	resource string
	synced   atomic.Bool

	mu      sync.RWMutex
	entries map[types.NamespacedName]*entry // guarded by mu
	// bySubject has the bindings by subject key and then by namespace. Guarded by mu.
	bySubject map[string]map[string]sets.Set[*entry]
}

func newStore(resource string) *store {
	return &store{resource: resource, entries: map[types.NamespacedName]*entry{}, bySubject: map[string]map[string]sets.Set[*entry]{}}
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
			s.bySubject[key] = map[string]sets.Set[*entry]{}
		}
		if s.bySubject[key][e.Namespace] == nil {
			s.bySubject[key][e.Namespace] = sets.New[*entry]()
		}
		s.bySubject[key][e.Namespace].Insert(e)
	}
}

func (s *store) removeLocked(name types.NamespacedName) {
	e := s.entries[name]
	if e == nil {
		return
	}
	delete(s.entries, name)
	for _, key := range e.subjects {
		byNamespace := s.bySubject[key]
		if byNamespace == nil {
			continue // a subject can be listed twice
		}
		byNamespace[e.Namespace] = feed.Remove(byNamespace[e.Namespace], e)
		if len(byNamespace[e.Namespace]) == 0 {
			delete(byNamespace, e.Namespace)
		}
		if len(byNamespace) == 0 {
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

// appendBound appends the bindings of a subject: all cluster-wide ones, and up to maxBindings
// of each namespace.
func (s *store) appendBound(bound []*entry, subject string) []*entry {
	s.mu.RLock()
	defer s.mu.RUnlock()
	for namespace, bindings := range s.bySubject[subject] {
		start := len(bound)
		for e := range bindings {
			if namespace != "" && len(bound)-start == maxBindings {
				break
			}
			bound = append(bound, e)
		}
	}
	return bound
}
