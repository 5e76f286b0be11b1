//go:build linux

package logstore

import (
	"cmp"
	"slices"
	"sync"

	"github.com/hashicorp/raft"
)

// sizes records the size of each stored entry, because the size of the file says nothing
// about which entries to delete. It is safe for concurrent use.
type sizes struct {
	mu      sync.Mutex
	entries []sizedEntry // guarded by mu; by index, possibly with gaps
	total   int64        // guarded by mu
}

type sizedEntry struct {
	index uint64
	bytes int64
}

// find returns the position of the first entry at or after index. z.mu must be held.
func (z *sizes) find(index uint64) int {
	i, _ := slices.BinarySearchFunc(z.entries, index, func(e sizedEntry, index uint64) int { return cmp.Compare(e.index, index) })
	return i
}

// entryOverhead approximates an entry's size in bytes, excluding its data.
const entryOverhead = 128

func entrySize(l *raft.Log) int { return len(l.Data) + len(l.Extensions) + entryOverhead }

func (z *sizes) add(l *raft.Log) {
	z.remove(l.Index, l.Index)
	z.mu.Lock()
	defer z.mu.Unlock()
	e := sizedEntry{l.Index, int64(entrySize(l))}
	z.entries = slices.Insert(z.entries, z.find(e.index), e)
	z.total += e.bytes
}

func (z *sizes) remove(first, last uint64) {
	z.mu.Lock()
	defer z.mu.Unlock()
	from, to := z.find(first), z.find(last+1)
	if from >= to {
		return
	}
	for _, e := range z.entries[from:to] {
		z.total -= e.bytes
	}
	z.entries = slices.Delete(z.entries, from, to)
}

// budget returns the size in bytes at which the log is due for compaction. A full disk
// lowers it, so that the log stays within the pages that its file already has.
func (s *Store) budget() int64 {
	share := shareOf(s.probe.Latest().Total)
	if s.Full() {
		return share / diskShare
	}
	return share
}

// Oversized reports whether the entries are due for a snapshot and [Store.Trim]. It
// performs no I/O.
func (s *Store) Oversized() bool {
	budget := s.budget()
	s.sizes.mu.Lock()
	defer s.sizes.mu.Unlock()
	return s.sizes.total > budget
}

// Trim deletes the entries before the snapshot at index, except for a quarter of the log's
// budget, with which slow followers can catch up without a snapshot.
func (s *Store) Trim(index uint64) error {
	keep, z := s.budget()/4, &s.sizes
	z.mu.Lock()
	var first, last uint64
	left := z.total
	for _, e := range z.entries {
		if left <= keep || e.index >= index {
			break
		}
		first, last, left = cmp.Or(first, e.index), e.index, left-e.bytes
	}
	z.mu.Unlock()
	if last == 0 {
		return nil
	}
	return s.DeleteRange(first, last)
}
