package store

import (
	"context"
	"maps"
	"slices"
	"time"
)

const (
	// expiryInterval is the longest time between two searches for expired rows. It is
	// also the precision of the time of a crash, for a module that produces no rows.
	expiryInterval = 30 * time.Second
	// trimBytes limits the data that one transaction deletes, to keep it short.
	trimBytes = 1 << 20
)

// pruneLoop enforces the limits until ctx is done.
func (s *Store) pruneLoop(ctx context.Context) {
	ticker := time.NewTicker(min(expiryInterval, max(s.opts.Age, time.Second)))
	defer ticker.Stop()
	for {
		s.evict(ctx)
		select {
		case <-s.grown:
		case <-ticker.C:
			for _, t := range s.allTables() {
				t.expire()
				t.flush()
			}
			s.expireDamaged()
		case <-ctx.Done():
			return
		}
	}
}

// evict deletes rows while the store is too large: the oldest that the largest namespace has in
// its largest table.
func (s *Store) evict(ctx context.Context) {
	for tables := s.allTables(); ctx.Err() == nil; {
		excess := -s.opts.Bytes
		for _, t := range tables {
			_, size := t.snapshot()
			excess += size
		}
		if excess <= 0 {
			return
		}
		namespace, t, held := findLargest(tables)
		if t == nil {
			return
		}
		// After a small step, another may be the largest.
		if t.evict(namespace, min(excess, held/8, trimBytes)) != nil {
			// Skip a module that cannot shrink, so that the other modules do not lose rows in its place.
			tables = slices.DeleteFunc(tables, func(other *table) bool { return other == t })
		}
	}
}

// findLargest returns the namespace that holds the most bytes, the table that has most of them,
// and their number there. The table is nil if there are no rows.
func findLargest(tables []*table) (namespace string, largest *table, held int64) {
	totals, indexes := make(map[string]int64), make([]index, len(tables))
	for i, t := range tables {
		indexes[i], _ = t.snapshot()
		for name, bytes := range indexes[i].Bytes {
			totals[name] += bytes
			if totals[name] > totals[namespace] {
				namespace = name
			}
		}
	}
	for i, t := range tables {
		if bytes := indexes[i].Bytes[namespace]; bytes > held {
			largest, held = t, bytes
		}
	}
	return namespace, largest, held
}

// evict deletes a namespace's oldest blocks: at least one, and about the given number of bytes.
func (t *table) evict(namespace string, bytes int64) error {
	return t.access(func() error {
		var evicted []storedBlock
		var lost history
		left := bytes
		err := t.db.readNamespace(namespace, func(b storedBlock) bool {
			evicted, left = append(evicted, b), left-b.size-blockOverhead
			lost.add(b.gap(CauseEvicted))
			return left > 0 && len(evicted) < pageBlocks
		})
		if err != nil {
			return err
		}
		x := t.index
		if len(evicted) == 0 {
			// The blocks have just expired, or a damaged one has falsified the sum.
			x.Bytes = maps.Clone(x.Bytes)
			delete(x.Bytes, namespace)
		}
		return t.commit(x, edit{removed: evicted, gaps: lost.Gaps})
	})
}

// expiry returns a function that reports whether rows of a given write time have expired.
func (t *table) expiry() func(unixNano int64) bool { return t.store.clock.expiry(t.store.opts.Age) }

// expire deletes expired rows and gaps.
func (t *table) expire() {
	for more := true; more; {
		more = t.trim()
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	hasExpired := t.expiry()
	t.history.Gaps = slices.DeleteFunc(t.history.Gaps, func(g Gap) bool { return hasExpired(g.To.UnixNano()) })
	t.dirty = t.dirty || t.running // to save history.Alive
}

// trim deletes the oldest blocks as far as they have expired, up to trimBytes. It reports
// whether it deleted any.
func (t *table) trim() bool {
	var expired []storedBlock
	err := t.access(func() error {
		expired = nil
		hasExpired, freed := t.expiry(), int64(0)
		err := t.db.readBlocks(0, nil, func(b storedBlock) bool {
			if !hasExpired(b.written) {
				return false
			}
			expired, freed = append(expired, b), freed+b.size
			return freed < trimBytes && len(expired) < pageBlocks
		})
		if err != nil || len(expired) == 0 {
			return err
		}
		if err := t.commit(t.index, edit{removed: expired}); err != nil {
			return err
		}
		// An idle module would keep expired rows in its write-ahead log.
		return t.db.Exec("PRAGMA wal_checkpoint(TRUNCATE)")
	})
	return len(expired) > 0 && err == nil
}
