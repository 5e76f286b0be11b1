//go:build linux

package catalog

import (
	"maps"
	"slices"

	commandv1 "trivet/proto/trivet/command/v1"
)

// A Listing reads the workloads of one watch, and remembers them so that the watch learns of
// deletions. It is not safe for concurrent use.
type Listing struct {
	catalog  Catalog
	includes func(namespace string) bool
	listed   map[Key]bool
}

// NewListing returns a Listing of the namespaces that includes selects.
func NewListing(c Catalog, includes func(namespace string) bool) *Listing {
	return &Listing{catalog: c, includes: includes, listed: make(map[Key]bool)}
}

// Get is like [Catalog.Get], but finds nothing outside the namespaces of l.
func (l *Listing) Get(key Key) (*commandv1.WorkloadRow, bool) {
	if !l.includes(key.Namespace) {
		return nil, false
	}
	row, ok := l.catalog.Get(key.Namespace, key.Name)
	if ok {
		l.listed[key] = true
	} else {
		delete(l.listed, key)
	}
	return row, ok
}

// Stale takes the results of [Subscription.Take], and returns the sorted keys that the caller
// must get again. They include the keys of workloads that may have been deleted.
func (l *Listing) Stale(changed []Key, all bool) []Key {
	keys := slices.Clone(changed)
	if all {
		keys = slices.AppendSeq(l.catalog.Select(l.includes), maps.Keys(l.listed))
	}
	SortKeys(keys)
	return slices.Compact(keys)
}
