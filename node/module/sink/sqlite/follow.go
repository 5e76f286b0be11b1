package sqlite

import (
	"slices"

	"trivet/internal/modbundle"
	"trivet/node/module/row"
)

// followBytes bounds the rows that wait for one follower.
const followBytes = 2 << 20

// Follower gets the rows of a module as they come, kept or not. One that is too slow misses
// some, and nobody waits for it.
type Follower struct {
	store  *Store
	module string
	wake   chan struct{}

	table   *Table  // guarded by store.mu; the one that Columns were told of
	waiting []batch // guarded by store.mu
	bytes   int     // guarded by store.mu; in all that waits
	missed  uint64  // guarded by store.mu; rows since the last Take
}

// Rows are some of one version of a module, one behind the other.
type Rows struct {
	Columns []modbundle.Column
	Layout  *row.Layout
	Rows    []byte
}

// Follow begins to follow a module, whether there have been rows of it or not. The caller
// closes the follower.
func (s *Store) Follow(module string) *Follower {
	f := &Follower{store: s, module: module, wake: make(chan struct{}, 1)}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.followers[module] = append(s.followers[module], f)
	return f
}

// Close ends it.
func (f *Follower) Close() {
	s := f.store
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.followers[f.module] = slices.DeleteFunc(s.followers[f.module], func(x *Follower) bool { return x == f }); len(s.followers[f.module]) == 0 {
		delete(s.followers, f.module)
	}
}

// Wake has an entry when there is something to take.
func (f *Follower) Wake() <-chan struct{} { return f.wake }

// Take returns what has come since the last time, the oldest first, and how many rows
// were missed.
func (f *Follower) Take() (rows []Rows, missed uint64) {
	s := f.store
	s.mu.Lock()
	defer s.mu.Unlock()
	// Without rows, too, it can be told what they will be.
	if t := s.tables[f.module]; t != nil && t != f.table && len(f.waiting) == 0 {
		f.table = t
		rows = append(rows, Rows{Columns: t.columns, Layout: t.layout})
	}
	for _, b := range f.waiting {
		f.table = b.table
		rows = append(rows, Rows{b.table.columns, b.table.layout, b.rows})
	}
	missed = f.missed
	f.waiting, f.bytes, f.missed = nil, 0, 0
	return rows, missed
}

// put is called with store.mu held.
func (f *Follower) put(t *Table, rows []byte) {
	if f.bytes+len(rows) > followBytes {
		f.missed += uint64(len(rows) / t.layout.Size)
	} else {
		if n := len(f.waiting); n == 0 || f.waiting[n-1].table != t {
			f.waiting = append(f.waiting, batch{table: t})
		}
		last := &f.waiting[len(f.waiting)-1]
		last.rows = append(last.rows, rows...)
		f.bytes += len(rows)
	}
	select {
	case f.wake <- struct{}{}:
	default:
	}
}
