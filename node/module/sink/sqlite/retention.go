package sqlite

import (
	"cmp"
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
	// maxVictims does the same for the blocks that an eviction may have to compress again.
	maxVictims = 64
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
		case <-ctx.Done():
			return
		}
	}
}

// evict deletes rows while the store is too large: the oldest that the largest namespace has in
// its largest table. A namespace within an equal share of the limit therefore never loses rows.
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
		namespace, t, held := findLargest(ctx, tables)
		if t == nil {
			return
		}
		// After a small step, another may be the largest.
		if t.evict(namespace, min(excess, held/8, trimBytes)) != nil {
			// The other modules must not pay for one that cannot shrink.
			tables = slices.DeleteFunc(tables, func(other *table) bool { return other == t })
		}
	}
}

// findLargest returns the namespace that holds the most bytes, the table that has most of them,
// and their number there. The table is nil if there are no rows.
func findLargest(ctx context.Context, tables []*table) (namespace string, largest *table, held int64) {
	totals, usages := make(map[string]int64), make([]map[string]holding, len(tables))
	for i, t := range tables {
		usages[i] = t.measure(ctx)
		for name, h := range usages[i] {
			totals[name] += h.bytes
			if totals[name] > totals[namespace] {
				namespace = name
			}
		}
	}
	for i, t := range tables {
		if bytes := usages[i][namespace].bytes; bytes > held {
			largest, held = t, bytes
		}
	}
	return namespace, largest, held
}

// A usage adds up the blocks of a table before the row ID end, by namespace.
type usage struct {
	end      uint64
	holdings map[string]holding
}

// A holding is what one namespace has in a table. None of it precedes the row ID from.
type holding struct {
	bytes int64
	from  uint64
}

// add adds b if sign is 1, and subtracts it if sign is -1.
func (u *usage) add(b storedBlock, sign int64) {
	if b.first >= u.end {
		return
	}
	if u.holdings == nil {
		u.holdings = make(map[string]holding)
	}
	for _, s := range b.divideSize() {
		h := cmp.Or(u.holdings[s.namespace], holding{from: b.first})
		h.bytes += sign * int64(s.size)
		if h.bytes > 0 {
			u.holdings[s.namespace] = h
		} else {
			delete(u.holdings, s.namespace)
		}
	}
}

func (u *usage) apply(e edit) {
	for _, b := range e.added {
		u.add(b, 1)
	}
	for _, b := range e.removed {
		u.add(b, -1)
	}
}

// measure returns what each namespace has in t, as far as t can be read.
func (t *table) measure(ctx context.Context) (holdings map[string]holding) {
	for more := true; more && ctx.Err() == nil; {
		t.io.Lock()
		blocks := 0
		err := t.access(func() error {
			return t.db.readBlocks(t.usage.end, nil, func(b storedBlock) bool {
				t.usage.end = max(b.first+1, min(b.first+b.count, t.index.Next)) // b.count is not verified
				t.usage.add(b, 1)
				blocks++
				return blocks < pageBlocks
			})
		})
		holdings, more = maps.Clone(t.usage.holdings), err == nil && blocks == pageBlocks
		t.io.Unlock()
	}
	return holdings
}

// evict deletes about the given number of bytes of a namespace's oldest rows, or fewer if they
// are far apart. Repeated calls delete them all.
func (t *table) evict(namespace string, bytes int64) error {
	t.io.Lock()
	defer t.io.Unlock()
	return t.access(func() error {
		var victims []storedBlock
		visited, next := 0, t.usage.holdings[namespace].from
		err := t.db.readBlocks(next, nil, func(b storedBlock) bool {
			shares := b.divideSize()
			if i := indexShare(shares, namespace); i >= 0 {
				victims, bytes = append(victims, b), bytes-int64(shares[i].size)
			}
			visited, next = visited+1, b.first+1
			enough := len(victims) == maxVictims || (len(victims) > 0 && bytes <= 0)
			return !enough && visited < pageBlocks
		})
		if err == nil && len(victims) > 0 {
			err = t.deleteShares(victims, namespace)
		}
		if err != nil {
			return err
		}
		if h, ok := t.usage.holdings[namespace]; ok && visited > 0 {
			t.usage.holdings[namespace] = holding{h.bytes, next}
		} else {
			delete(t.usage.holdings, namespace)
		}
		return nil
	})
}

func indexShare(shares []share, namespace string) int {
	return slices.IndexFunc(shares, func(s share) bool { return s.namespace == namespace })
}

// deleteShares deletes the rows of a namespace from blocks that have some. t.io must be held.
func (t *table) deleteShares(blocks []storedBlock, namespace string) error {
	e := edit{removed: blocks}
	var lost history
	for _, b := range blocks {
		shares := b.shares()
		i, gap := indexShare(shares, namespace), b.gap(CauseEvicted)
		gap.Rows, gap.Scoped, gap.Namespace = shares[i].rows, true, namespace
		if len(shares) > 1 {
			whole, err := t.db.readBlock(b.first)
			if err != nil {
				return err
			}
			remains, err := t.store.codec.cut(whole, i)
			if err != nil {
				gap = t.noteDamage(b, err)
			}
			e.added = append(e.added, remains...)
		}
		lost.add(gap)
	}
	e.gaps = lost.Gaps
	return t.commit(t.index, e)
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
	t.io.Lock()
	defer t.io.Unlock()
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
