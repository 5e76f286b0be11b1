package fsm

import (
	"slices"
	"sync"

	"google.golang.org/protobuf/proto"

	"trivet/internal/notify"
)

// Op is the kind of change in an Event.
type Op uint8

// The kinds of change.
const (
	Put Op = iota + 1
	Delete
)

// String returns "put" or "delete".
func (o Op) String() string {
	switch o {
	case Put:
		return "put"
	case Delete:
		return "delete"
	}
	return "op"
}

// Event is one change of one row, the same on every replica. The rows are
// shared and must not be modified.
type Event struct {
	// Revision is the revision of the command that made the change. In a [Diff] it is the new
	// row's modify revision or, for a deletion, the newer root's revision.
	Revision uint64
	Table    Table
	// Key is the row's id, name, URI or key; "<namespace>/<name>" for
	// workloads, "meta" for the meta row.
	Key string
	Op  Op
	// Old is nil for a created row, and New for a deleted one.
	Old, New proto.Message
}

// maxRingBytes bounds the weight of the rows that only the ring still holds.
const maxRingBytes = 16 << 20

// minRingSpans keeps one large entry from making every reader start over.
const minRingSpans = 4

// A ring retains the newest events, grouped by log entry. It never waits for
// readers: when full it drops the oldest events, and a reader that missed them
// falls back to Diff.
type ring struct {
	size int

	mu sync.RWMutex
	// spans holds an immutable slice per entry with events. mu guards this and the
	// following fields.
	spans [][]Event
	// replaced holds, for each span, the bytes of its old rows, and bytes their sum.
	replaced []int
	bytes    int
	// first is the sequence number of spans[0].
	first uint64
	// count is the number of events in spans.
	count int
	// floor is the highest revision whose events were dropped.
	floor uint64
	// epoch increases with each restore.
	epoch uint64
	// wake is broadcast on each change.
	wake notify.Signal
	// filters holds the cursors that wait for particular events.
	filters map[*Cursor]filter
	// unflushed is the size of the rows that were replaced since all filters last woke.
	unflushed int
}

// A filter closes wake at the first event that matches.
type filter struct {
	match func(*Root, Event) bool
	wake  chan struct{}
}

// matches calls f.match for the writer. A bug in one reader must not stop the log, so a
// panic wakes c's reader and is passed on to it.
func (f filter) matches(c *Cursor, root *Root, e Event) (wake bool) {
	defer func() {
		if v := recover(); v != nil {
			wake = true
			c.repeatPanic = func() {
				f.match(root, e) // normally panics again, with a stack that shows where
				panic(v)
			}
		}
	}()
	return f.match(root, e)
}

// Every filter matches an entry with more than maxFiltered events, which bounds the writer's work,
// and one entry in flushSpans or in half of maxRingBytes, so that no cursor falls out of the ring.
const maxFiltered, flushSpans = 8, 64

func (r *ring) init(size int) {
	r.size = size
	r.filters = make(map[*Cursor]filter)
}

// publish makes a root and its events visible atomically. replaced is the size of their old rows.
func (r *ring) publish(root *Root, events []Event, replaced int, store func(*Root)) {
	if len(events) == 0 {
		store(root)
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	store(root)
	r.spans = append(r.spans, slices.Clip(events)) // readers may append
	r.replaced = append(r.replaced, replaced)
	r.count += len(events)
	r.bytes += replaced
	r.unflushed += replaced
	for r.count > r.size || (r.bytes > maxRingBytes && len(r.spans) > minRingSpans) {
		r.bytes -= r.replaced[0]
		r.replaced = r.replaced[1:]
		oldest := r.spans[0]
		r.spans[0] = nil
		r.spans = r.spans[1:]
		r.first++
		r.count -= len(oldest)
		r.floor = oldest[len(oldest)-1].Revision
	}
	r.signal(root, events)
}

// reset publishes a restored root and discards all events.
func (r *ring) reset(root *Root, store func(*Root)) {
	r.mu.Lock()
	defer r.mu.Unlock()
	store(root)
	r.first += uint64(len(r.spans))
	r.spans, r.count = nil, 0
	r.replaced, r.bytes = nil, 0
	r.floor = root.revision
	r.epoch = root.epoch
	r.signal(root, nil)
}

// signal wakes the cursors that wait for events, or all if there are none. r.mu must be held.
func (r *ring) signal(root *Root, events []Event) {
	r.wake.Broadcast()
	isFlush := r.next()%flushSpans == 0 || r.unflushed > maxRingBytes/2
	all := isFlush || len(events) == 0 || len(events) > maxFiltered
	if all {
		r.unflushed = 0
	}
	for c, f := range r.filters {
		if all || slices.ContainsFunc(events, func(e Event) bool { return f.matches(c, root, e) }) {
			close(f.wake)
			delete(r.filters, c)
		}
	}
}

// next returns the sequence number of the next span. r.mu must be held.
func (r *ring) next() uint64 { return r.first + uint64(len(r.spans)) }

// since returns the spans from seq onward, if all are retained. r.mu must be held.
func (r *ring) since(epoch, seq uint64) (spans [][]Event, complete bool) {
	if epoch != r.epoch || seq < r.first {
		return nil, false
	}
	return slices.Clone(r.spans[seq-r.first:]), true
}

// after returns the events after a revision, if all are retained. r.mu must be
// held.
func (r *ring) after(revision uint64) (events []Event, complete bool) {
	if revision < r.floor {
		return nil, false
	}
	i, _ := slices.BinarySearchFunc(r.spans, revision, func(span []Event, revision uint64) int {
		if span[len(span)-1].Revision <= revision {
			return -1
		}
		return 1
	})
	for _, span := range r.spans[i:] {
		for _, e := range span {
			if e.Revision > revision {
				events = append(events, e)
			}
		}
	}
	return events, true
}
