package capture

import (
	"maps"
	"sync"
	"time"

	"trivet/internal/http/httpcatch"
	"trivet/internal/notify"
)

// Limits of a [Store]. Exchanges in progress count toward them.
const (
	// MaxExchanges and MaxBytes are enforced by evicting the oldest exchanges.
	MaxExchanges = 1000
	MaxBytes     = 64 << 20
	// MaxBody is the number of bytes kept of each body, and MaxHead of each head or trailer.
	MaxBody = httpcatch.MaxBody
	MaxHead = httpcatch.MaxHead
)

// blockSize is the size in bytes of a block, which is a size class of the Go allocator.
const blockSize = 2048

type block struct {
	next *block
	data [blockSize - 16]byte // less next and the allocator's header
}

type part int

// The parts of a message, in order.
const (
	head part = iota
	body
	trailer
	numParts
)

var partLimits = [numParts]int{head: MaxHead, body: MaxBody, trailer: MaxHead}

// A rawMessage holds the parts of a message back to back.
type rawMessage struct {
	first, last *block
	space       int // unused bytes of last
	blocks      int
	part        part // the latest that was written
	kept        [numParts]int
	seen        [numParts]int64
	complete    bool
}

type slot struct {
	id                uint64 // 0 if unused
	origin            *Origin
	http2, done       bool
	changed           bool // since the last Encode
	timing            Timing
	ending            Ending
	request, response rawMessage
}

func (e *slot) message(response bool) *rawMessage {
	if response {
		return &e.response
	}
	return &e.request
}

// A Store holds exchanges, which it numbers from 1. The zero value is empty. It is safe
// for concurrent use.
type Store struct {
	// Cluster names the cluster from which the requests come. Set it before the first use.
	Cluster string
	// Masking applies to the exchanges that are not replays. Set it before the first use.
	Masking Masking

	mu             sync.Mutex         // guards the remaining fields
	slots          [MaxExchanges]slot // by ID modulo the length
	removed, total uint64             // the IDs in (removed, total] are present; total-removed <= MaxExchanges
	cleared        uint64             // total at the last Clear; cleared <= removed
	free           *block
	blocks         int // in use
	skipped        map[string]uint64
	nextChange     notify.Signal
}

// Stats describes a [Store].
type Stats struct {
	// Count is the number of exchanges, and Bytes the memory that they occupy.
	Count, Bytes int
	// Evicted counts the exchanges that were dropped to make room.
	Evicted uint64
	// Skipped counts the connections that were not captured, by reason.
	Skipped map[string]uint64
}

// Stats returns the statistics since the last [Store.Clear]. The caller owns them.
func (s *Store) Stats() Stats {
	s.mu.Lock()
	defer s.mu.Unlock()
	return Stats{
		Count:   int(s.total - s.removed),
		Bytes:   s.blocks * blockSize,
		Evicted: s.removed - s.cleared,
		Skipped: maps.Clone(s.skipped),
	}
}

// Skip counts a connection that is not captured. The reason must be a constant. On a nil
// Store, it does nothing.
func (s *Store) Skip(reason string) {
	if s == nil {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.skipped == nil {
		s.skipped = map[string]uint64{}
	}
	s.skipped[reason]++
}

// Clear removes all exchanges and releases their memory. IDs are not reused.
func (s *Store) Clear() {
	s.mu.Lock()
	defer s.mu.Unlock()
	clear(s.slots[:])
	s.removed, s.cleared, s.free, s.blocks, s.skipped = s.total, s.total, nil, 0, nil
	s.nextChange.Broadcast()
}

// Trim evicts all but the latest n exchanges. Later ones reuse their memory.
func (s *Store) Trim(n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for s.total-s.removed > uint64(n) {
		s.evictOldest()
	}
}

// List returns copies of the exchanges without Body, oldest first.
func (s *Store) List() []*Exchange {
	s.mu.Lock()
	first, last := s.removed+1, s.total
	s.mu.Unlock()
	// Traffic waits for the lock, so it is taken per exchange. Parsing comes afterward,
	// because it is slower than eviction under load.
	copies := make([]snapshot, 0, last+1-first)
	for id := first; id <= last; id++ {
		if c, ok := s.copySlot(id, false); ok {
			copies = append(copies, c)
		}
	}
	list := make([]*Exchange, len(copies))
	for i := range copies {
		list[i] = copies[i].parse()
	}
	return list
}

// Get returns a copy of an exchange, or nil if it is not present.
func (s *Store) Get(id uint64) *Exchange {
	if c, ok := s.copySlot(id, true); ok {
		return c.parse()
	}
	return nil
}

// A snapshot is a copy of a slot. Its blocks must not be read.
type snapshot struct {
	slot
	requestParts, responseParts [numParts][]byte
}

func (s *Store) copySlot(id uint64, withBody bool) (snapshot, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	e := s.find(id)
	if e == nil {
		return snapshot{}, false
	}
	return e.copy(withBody), true
}

func (e *slot) copy(withBody bool) snapshot {
	c := snapshot{*e, e.request.copyParts(withBody), e.response.copyParts(withBody)}
	if !c.done {
		c.timing.Total = time.Since(c.timing.Start)
	}
	return c
}

func (m *rawMessage) copyParts(withBody bool) (parts [numParts][]byte) {
	b, offset := m.first, 0
	for p, size := range m.kept {
		if part(p) == body && !withBody {
			offset += size
			continue
		}
		parts[p] = make([]byte, size)
		for rest := parts[p]; len(rest) > 0; {
			for ; offset >= len(b.data); offset -= len(b.data) {
				b = b.next
			}
			n := copy(rest, b.data[offset:])
			rest, offset = rest[n:], offset+n
		}
	}
	return parts
}

// The remaining methods require s.mu.

func (s *Store) find(id uint64) *slot {
	if id <= s.removed || id > s.total {
		return nil
	}
	return &s.slots[id%MaxExchanges]
}

func (s *Store) markChanged(e *slot) {
	e.changed = true
	s.nextChange.Broadcast()
}

// begin returns the slot of a new exchange.
func (s *Store) begin(o *Origin, http2 bool, start time.Time) *slot {
	if s.total-s.removed == MaxExchanges {
		s.evictOldest()
	}
	s.total++
	e := s.find(s.total)
	e.id, e.origin, e.http2, e.timing.Start = s.total, o, http2, start
	return e
}

func (s *Store) evictOldest() {
	s.removed++
	e := &s.slots[s.removed%MaxExchanges]
	s.release(&e.request)
	s.release(&e.response)
	*e = slot{}
}

func (s *Store) release(m *rawMessage) {
	if m.first != nil {
		m.last.next, s.free = s.free, m.first
		s.blocks -= m.blocks
	}
}

// write appends data to a part of m, which belongs to e. It may evict e.
func (s *Store) write(e *slot, m *rawMessage, p part, data []byte) {
	if e.id == 0 || p < m.part || m.complete {
		return
	}
	m.part = p
	s.markChanged(e)
	m.seen[p] += int64(len(data))
	data = data[:min(len(data), partLimits[p]-m.kept[p])]
	m.kept[p] += len(data)
	for len(data) > 0 && (m.space > 0 || s.grow(e, m)) {
		n := copy(m.last.data[len(m.last.data)-m.space:], data)
		data, m.space = data[n:], m.space-n
	}
}

// grow adds a block to m. It returns false if it evicted e instead.
func (s *Store) grow(e *slot, m *rawMessage) bool {
	for s.blocks == MaxBytes/blockSize {
		s.evictOldest()
		if e.id == 0 {
			return false
		}
	}
	b := s.free
	if b == nil {
		b = new(block)
	}
	s.free, b.next = b.next, nil
	if m.first == nil {
		m.first = b
	} else {
		m.last.next = b
	}
	m.last, m.space = b, len(b.data)
	m.blocks++
	s.blocks++
	return true
}
