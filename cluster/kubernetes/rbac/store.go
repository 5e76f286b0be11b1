//go:build linux

package rbac

import (
	"sync/atomic"

	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/tools/cache"
)

// subjectIndex names the index of bindings by subject key.
const subjectIndex = "subject"

// A store has the entries of one resource. It is safe for concurrent use.
type store struct {
	resource string
	synced   atomic.Bool
	entries  cache.ThreadSafeStore // *entry by NAMESPACE/NAME
}

func newStore(resource string) *store {
	indexers := cache.Indexers{subjectIndex: func(e any) ([]string, error) { return e.(*entry).subjects, nil }}
	return &store{resource: resource, entries: cache.NewThreadSafeStore(indexers, cache.Indices{})}
}

// set stores e, or deletes the entry if e is nil.
func (s *store) set(name types.NamespacedName, e *entry) {
	if e == nil {
		s.entries.Delete(name.String())
	} else {
		s.entries.Update(name.String(), e)
	}
}

func (s *store) replace(entries []*entry) {
	byName := make(map[string]any, len(entries))
	for _, e := range entries {
		byName[e.String()] = e
	}
	s.entries.Replace(byName, "")
	s.synced.Store(true)
}

// get returns an entry, or nil.
func (s *store) get(name types.NamespacedName) *entry {
	item, _ := s.entries.Get(name.String())
	e, _ := item.(*entry)
	return e
}

func (s *store) list() []*entry { return appendEntries(nil, s.entries.List()) }

// appendBound appends the bindings of a subject.
func (s *store) appendBound(bound []*entry, subject string) []*entry {
	items, _ := s.entries.ByIndex(subjectIndex, subject) // it fails only if the index does not exist
	return appendEntries(bound, items)
}

func appendEntries(entries []*entry, items []any) []*entry {
	for _, item := range items {
		entries = append(entries, item.(*entry))
	}
	return entries
}
