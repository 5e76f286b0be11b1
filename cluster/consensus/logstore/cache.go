//go:build linux

package logstore

import (
	"sync"

	"github.com/hashicorp/raft"
)

// cacheEntries and cacheBytes bound the newest entries that a store keeps in memory.
const cacheEntries, cacheBytes = 512, 8 << 20

// entryOverhead approximates an entry's size in bytes, excluding its data.
const entryOverhead = 128

// A cache holds a contiguous suffix of the log, bounded by count and size. It
// serves nearly all reads of the state machine and up-to-date followers.
type cache struct {
	mu       sync.RWMutex
	ring     []raft.Log // entry i is in slot i % len(ring); guarded by mu
	lo, next uint64     // entries lo to next-1 are held; guarded by mu
	bytes    int        // guarded by mu
	maxBytes int
}

func newCache(entries, bytes int) *cache {
	return &cache{ring: make([]raft.Log, entries), maxBytes: bytes}
}

func entrySize(l *raft.Log) int { return len(l.Data) + len(l.Extensions) + entryOverhead }

func (c *cache) slot(i uint64) *raft.Log { return &c.ring[i%uint64(len(c.ring))] }

// get copies an entry out; its data is shared.
func (c *cache) get(index uint64, l *raft.Log) bool {
	c.mu.RLock()
	defer c.mu.RUnlock()
	if index < c.lo || index >= c.next {
		return false
	}
	*l = *c.slot(index)
	return true
}

// add appends stored entries. A non-contiguous entry clears the cache first.
func (c *cache) add(logs []*raft.Log) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, l := range logs {
		if l.Index != c.next || c.lo == c.next {
			c.clear()
			c.lo, c.next = l.Index, l.Index
		}
		for c.lo < c.next && (c.bytes+entrySize(l) > c.maxBytes || c.next-c.lo == uint64(len(c.ring))) {
			c.dropOldest()
		}
		if entrySize(l) > c.maxBytes {
			c.lo, c.next = 0, 0
			continue
		}
		*c.slot(l.Index) = *l
		c.next++
		c.bytes += entrySize(l)
	}
}

// remove evicts first through last, and any older entries that would be left behind
// a gap.
func (c *cache) remove(first, last uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.lo == c.next || last < c.lo || first >= c.next:
		// No cached entry is in the range.
	case last >= c.next-1:
		for c.next > max(first, c.lo) {
			c.next--
			c.drop(c.next)
		}
	default:
		for c.lo <= last {
			c.dropOldest()
		}
	}
}

func (c *cache) dropOldest() {
	c.drop(c.lo)
	c.lo++
}

func (c *cache) drop(index uint64) {
	s := c.slot(index)
	c.bytes -= entrySize(s)
	*s = raft.Log{}
}

func (c *cache) clear() {
	for c.lo < c.next {
		c.dropOldest()
	}
}
