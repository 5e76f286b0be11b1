//go:build linux

package catalog

import (
	"context"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"trivet/cluster/auth/limits"
	"trivet/internal/retry"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// maxNamespaceCost bounds what one request or watch reads of a namespace, in the bytes that
	// [Catalog.Read] reports. It allows for about eight thousand ordinary workloads.
	maxNamespaceCost = 4 << 20
	// costFactor converts a cost to memory, and partBytes is the memory of a workload
	// besides its contents.
	costFactor, partBytes = 2, 256
	// restFactor times the duration of an update passes before the next.
	restFactor = 4
)

// Lookup is [Catalog.Get] at the expense of the caller of an RPC. The row is nil if the
// workload does not exist.
func Lookup(ctx context.Context, c Catalog, namespace, name string) (row *commandv1.WorkloadRow, err error) {
	err = limits.Work(ctx, func() error {
		row, _ = c.Get(namespace, name)
		return limits.Keep(ctx, SizeOf(row))
	})
	return row, err
}

// SizeOf estimates the bytes of memory that a holder of rows keeps alive. That includes what they
// share with a Kubernetes catalog, which can replace its objects at any time.
func SizeOf(rows ...*commandv1.WorkloadRow) (size int) {
	for _, row := range rows {
		if row.GetKubernetes() != nil {
			size += partBytes + proto.Size(row)
		}
	}
	return size
}

// A Listing reads many workloads for one request or watch, and charges them to its caller. Each
// namespace has a budget of its own, beyond which its workloads are failed and have no parts.
// A Listing is not safe for concurrent use.
type Listing struct {
	ctx        context.Context
	catalog    Catalog
	includes   func(namespace string) bool
	namespaces map[string]*listed
	bytes      int   // the memory of all that has been read
	err        error // from charging it
	restUntil  time.Time
}

// listed is what a Listing has read of one namespace.
type listed struct {
	costs map[string]int // by name
	total int
	// incomplete is set if the budget did not cover a workload.
	incomplete bool
}

func (n *listed) bytes() int { return costFactor*n.total + partBytes*len(n.costs) }

// NewListing returns a Listing of the namespaces that includes selects, for the RPC of ctx.
func NewListing(ctx context.Context, c Catalog, includes func(namespace string) bool) *Listing {
	return &Listing{ctx: ctx, catalog: c, includes: includes, namespaces: make(map[string]*listed)}
}

// Update runs f, which uses l, as [limits.Work]. If it fails, what f has read is incomplete.
// Updates are paced even for the server and its operators, because tenants cause them.
func (l *Listing) Update(f func()) error {
	if rest := time.Until(l.restUntil); rest > time.Millisecond {
		if err := retry.Sleep(l.ctx, rest); err != nil {
			return err
		}
	}
	return limits.Work(l.ctx, func() error {
		start := time.Now()
		f()
		l.restUntil = time.Now().Add(restFactor * time.Since(start))
		return l.Err()
	})
}

// Err returns an error if the caller had no memory left. Get has found nothing since.
func (l *Listing) Err() error { return l.err }

// Get is like [Catalog.Get]. The result replaces any earlier one for the key in the budget.
func (l *Listing) Get(key Key) (*commandv1.WorkloadRow, bool) {
	if l.err != nil || !l.includes(key.Namespace) {
		return nil, false
	}
	n := l.namespaces[key.Namespace]
	if n == nil {
		n = &listed{costs: make(map[string]int)}
		l.namespaces[key.Namespace] = n
	}
	l.bytes -= n.bytes()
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
	l.bytes += n.bytes()
	l.err = limits.Keep(l.ctx, l.bytes)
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
			l.bytes -= n.bytes()
			delete(l.namespaces, namespace)
		}
	}
	SortKeys(keys)
	return slices.Compact(keys)
}
