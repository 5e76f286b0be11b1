//go:build linux

package catalog

import (
	"context"
	"slices"
	"time"

	"trivet/internal/retry"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// maxNamespaceCost bounds what one request or watch reads of a namespace, in the bytes that
	// [Catalog.Read] reports. It allows for about eight thousand ordinary workloads.
	maxNamespaceCost = 4 << 20
	// restFactor times the duration of an update passes before the next.
	restFactor = 4
)

// A Listing reads many workloads for one request or watch. Each namespace has a size limit
// of its own, beyond which its workloads are failed and have no parts.
// A Listing is not safe for concurrent use.
type Listing struct {
	ctx        context.Context
	catalog    Catalog
	includes   func(namespace string) bool
	namespaces map[string]*listed
	restUntil  time.Time
}

// listed is what a Listing has read of one namespace.
type listed struct {
	costs map[string]int // by name
	total int
	// incomplete is set if the limit did not cover a workload.
	incomplete bool
}

// NewListing returns a Listing of the namespaces that includes selects, for the RPC of ctx.
func NewListing(ctx context.Context, c Catalog, includes func(namespace string) bool) *Listing {
	return &Listing{ctx: ctx, catalog: c, includes: includes, namespaces: make(map[string]*listed)}
}

// Update runs f, which uses l. It first pauses after an earlier update, so that one update covers a
// burst of changes. It fails only if the context ends meanwhile.
func (l *Listing) Update(f func()) error {
	if rest := time.Until(l.restUntil); rest > time.Millisecond {
		if err := retry.Sleep(l.ctx, rest); err != nil {
			return err
		}
	}
	start := time.Now()
	f()
	l.restUntil = time.Now().Add(restFactor * time.Since(start))
	return nil
}

// Get is like [Catalog.Get]. The result replaces any earlier one for the key in the limit.
func (l *Listing) Get(key Key) (*commandv1.WorkloadRow, bool) {
	if !l.includes(key.Namespace) {
		return nil, false
	}
	n := l.namespaces[key.Namespace]
	if n == nil {
		n = &listed{costs: make(map[string]int)}
		l.namespaces[key.Namespace] = n
	}
	n.total -= n.costs[key.Name]
	delete(n.costs, key.Name)
	left := maxNamespaceCost - n.total
	row, cost := l.catalog.Read(key, left)
	if row != nil {
		n.costs[key.Name] = min(cost, left)
		n.total += min(cost, left)
		n.incomplete = n.incomplete || cost > left
	}
	if len(n.costs) == 0 {
		delete(l.namespaces, key.Namespace)
	}
	return row, row != nil
}

// Stale takes the results of [Subscription.Take], and returns the sorted keys that the caller
// must get again. They include those of workloads that may have been deleted.
func (l *Listing) Stale(changed []Key, all bool) (keys []Key) {
	whole := make(map[string]bool)
	for _, key := range changed {
		// Any change may have made room for the workloads that did not fit.
		if n := l.namespaces[key.Namespace]; key.Name == "" || (n != nil && n.incomplete) {
			whole[key.Namespace] = true
		} else {
			keys = append(keys, key)
		}
	}
	if all || len(whole) > 0 {
		keys = append(keys, l.catalog.Select(func(namespace string) bool { return (all || whole[namespace]) && l.includes(namespace) })...)
		for namespace, n := range l.namespaces {
			if !all && !whole[namespace] {
				continue
			}
			for name := range n.costs {
				keys = append(keys, Key{namespace, name})
			}
			delete(l.namespaces, namespace)
		}
	}
	SortKeys(keys)
	return slices.Compact(keys)
}
