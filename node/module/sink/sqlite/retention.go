package sqlite

import (
	"context"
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
		case <-ctx.Done():
			return
		}
	}
}

// evict deletes the oldest rows of the largest module while the store is too large.
// A module within an equal share of the limit therefore never loses rows.
func (s *Store) evict(ctx context.Context) {
	for tables := s.allTables(); ctx.Err() == nil; {
		var total, largestSize int64
		largest := 0
		for i, t := range tables {
			_, size := t.snapshot()
			total += size
			if size > largestSize {
				largest, largestSize = i, size
			}
		}
		if total <= s.opts.Bytes {
			return
		}
		surplus := largestSize - s.opts.Bytes/int64(len(tables))
		if !tables[largest].trim(min(total-s.opts.Bytes, surplus)) {
			// The other modules must not pay for one that cannot shrink.
			tables = slices.Delete(tables, largest, largest+1)
		}
	}
}

// expiry returns a function that reports whether rows of a given write time have expired.
func (t *table) expiry() func(unixNano int64) bool { return t.store.clock.expiry(t.store.opts.Age) }

// expire deletes expired rows and gaps.
func (t *table) expire() {
	for more := true; more; {
		more = t.trim(0)
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	hasExpired := t.expiry()
	t.history.Gaps = slices.DeleteFunc(t.history.Gaps, func(g Gap) bool { return hasExpired(g.To.UnixNano()) })
	t.dirty = t.dirty || t.running // to save history.Alive
}

// trim deletes the oldest blocks, as far as they have expired or are needed to free
// the given number of bytes, up to trimBytes. It reports whether it deleted any.
func (t *table) trim(bytes int64) (trimmed bool) {
	t.io.Lock()
	defer t.io.Unlock()
	err := t.access(func() error {
		x, first, hasExpired := t.index, t.index.Next, t.expiry()
		var freed int64
		var evicted history
		err := t.db.readBlocks(x.First, nil, func(b storedBlock) bool {
			expired := hasExpired(b.written)
			keep := !expired && freed >= bytes
			if keep || freed >= trimBytes {
				first = min(b.first, x.Next)
				return false
			}
			if !expired {
				evicted.add(b.gap(CauseEvicted))
			}
			freed += b.size
			return true
		})
		if trimmed = first > x.First; err != nil || !trimmed {
			return err
		}
		x.trim(first)
		if err := t.commit(x, nil, evicted.Gaps); err != nil || bytes > 0 {
			return err
		}
		// An idle module would keep expired rows in its write-ahead log.
		return t.db.Exec("PRAGMA wal_checkpoint(TRUNCATE)")
	})
	return trimmed && err == nil
}
