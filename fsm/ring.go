package fsm

import (
	"maps"
	"slices"
	"sync"

	"google.golang.org/protobuf/proto"

	"trivet/internal/notify"
	commandv1 "trivet/proto/trivet/command/v1"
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
	// filters holds the cursors that wait for particular events, by the node argument of [Cursor.WaitFor].
	filters map[string]map[*Cursor]filter
	// unflushedEvents and unflushedBytes measure, like count and bytes, what was published since all filters last woke.
	unflushedEvents, unflushedBytes int
}

// A filter closes wake at the first event that matches.
type filter struct {
	match func(*Root, Event) bool
	wake  chan struct{}
	// from is the first span that match has seen.
	from uint64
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

// maxFiltered bounds the writer's work: every filter without a node matches an entry with more events.
const maxFiltered = 8

func (r *ring) init(size int) {
	r.size = size
	r.filters = make(map[string]map[*Cursor]filter)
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
	r.unflushedEvents += len(events)
	r.unflushedBytes += replaced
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
	// A cursor that slept for ever would keep its old state in memory, and an abandoned one its filter.
	isFlush := r.unflushedEvents >= r.size/2 || r.unflushedBytes > maxRingBytes/2
	if isFlush || len(events) == 0 {
		r.wakeAll()
		return
	}
	r.wakeMatching("", root, events)
	for i, e := range events {
		nodes, isLocal := listNodes(root, e)
		if !isLocal {
			nodes = slices.Collect(maps.Keys(r.filters))
		}
		for _, node := range nodes {
			r.wakeMatching(node, root, events[i:i+1])
		}
	}
}

// listNodes returns the nodes that e concerns; see [Cursor.WaitFor]. isLocal is false if that may be all.
func listNodes(root *Root, e Event) (nodes []string, isLocal bool) {
	addPods := func(w *commandv1.WorkloadRow) {
		for _, pod := range w.GetPods() {
			nodes = append(nodes, pod.GetNode())
		}
	}
	for _, row := range []proto.Message{e.Old, e.New} {
		switch row := row.(type) {
		case nil, *commandv1.SessionRow:
		case *commandv1.NodeRow:
			nodes = append(nodes, row.GetName())
		case *commandv1.InstanceRow:
			nodes = append(nodes, row.GetNode())
		case *commandv1.PreflightRow:
			nodes = append(nodes, row.GetNode())
		case *commandv1.WorkloadRow:
			addPods(row)
		case *commandv1.InterceptRow:
			w, _ := root.Workload(row.GetSpec().GetNamespace(), row.GetSpec().GetWorkload())
			addPods(w)
		default:
			return nil, false
		}
	}
	return slices.Compact(nodes), true
}

// wakeMatching wakes the cursors of node that wait for one of events. r.mu must be held.
func (r *ring) wakeMatching(node string, root *Root, events []Event) {
	for c, f := range r.filters[node] {
		if len(events) > maxFiltered || slices.ContainsFunc(events, func(e Event) bool { return f.matches(c, root, e) }) {
			r.wakeCursor(c, f)
			delete(r.filters[node], c)
		}
	}
}

// wakeAll wakes all cursors that have a filter. r.mu must be held.
func (r *ring) wakeAll() {
	for _, filters := range r.filters {
		for c, f := range filters {
			r.wakeCursor(c, f)
		}
	}
	clear(r.filters)
	r.unflushedEvents, r.unflushedBytes = 0, 0
}

// wakeCursor moves c to the latest span, so that thousands of readers do not each copy the events
// that f did not match, and wakes it. r.mu must be held.
func (r *ring) wakeCursor(c *Cursor, f filter) {
	if c.seq == f.from && len(r.spans) > 0 {
		c.seq = r.next() - 1
	}
	close(f.wake)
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
