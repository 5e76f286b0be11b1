//go:build linux

package catalog

import (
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
// must get again. They include those of workloads that may have been deleted.
func (l *Listing) Stale(changed []Key, all bool) (keys []Key) {
	whole := make(map[string]bool)
	for _, key := range changed {
		if key.Name == "" {
			whole[key.Namespace] = true
		} else {
			keys = append(keys, key)
		}
	}
	if all || len(whole) > 0 {
		isStale := func(namespace string) bool { return all || whole[namespace] }
		keys = append(keys, l.catalog.Select(func(namespace string) bool { return isStale(namespace) && l.includes(namespace) })...)
		for key := range l.listed {
			if isStale(key.Namespace) {
				keys = append(keys, key)
			}
		}
	}
	SortKeys(keys)
	return slices.Compact(keys)
}
