package fsm

import commandv1 "trivet/proto/trivet/command/v1"

// A Batch holds the events that lead from the previous batch's state to Root.
type Batch struct {
	Events []Event
	// Root is the state after the last event. It may include later changes that
	// produce no events.
	Root *Root
	// Resync reports that the events were computed by comparing two states, because
	// the cursor fell behind or a snapshot was restored.
	Resync bool
	// Full reports that the events describe the entire state. The reader must discard
	// any row that they do not mention.
	Full bool
}

// A Cursor reads a machine's events without ever blocking the writer. It is not
// safe for concurrent use and needs no closing, but it keeps the last returned
// state in memory.
type Cursor struct {
	m    *Machine
	ring *ring
	// root is the reader's state after it has consumed pending, or nil if unknown.
	root    *Root
	pending []Event
	// epoch and seq identify the next span in the ring. Guarded by ring.mu.
	epoch, seq uint64
	// Events at or below the revision after are skipped.
	after uint64
	// repeatPanic is set if the argument of WaitFor has panicked. Guarded by ring.mu.
	repeatPanic func()
}

// Watch returns a cursor over the events after a revision, which may be in the
// future. If those events are no longer retained, the first batch is Full.
func (m *Machine) Watch(after uint64) *Cursor {
	m.ring.mu.RLock()
	defer m.ring.mu.RUnlock()
	c := &Cursor{m: m, ring: &m.ring, epoch: m.ring.epoch, seq: m.ring.next(), after: after}
	if events, complete := m.ring.after(after); complete {
		c.pending = events
		c.root = m.root.Load()
	}
	return c
}

// WatchFrom returns a cursor over the changes after root. It misses nothing,
// however old root is.
func (m *Machine) WatchFrom(root *Root) *Cursor { return m.watchRing(&m.ring, root) }

// WatchSparseFrom is like [Machine.WatchFrom], but may leave out the creation and the changes of
// client sessions. It is for readers of which each client has one: otherwise every arrival would
// wake all of them, and a crowd of arrivals would starve Raft of CPU time.
func (m *Machine) WatchSparseFrom(root *Root) *Cursor { return m.watchRing(&m.sparse, root) }

func putsClientSession(e Event) bool {
	row, _ := e.New.(*commandv1.SessionRow)
	return row.GetKind() == commandv1.SessionKind_SESSION_KIND_CLIENT
}

func (m *Machine) watchRing(r *ring, root *Root) *Cursor {
	r.mu.RLock()
	defer r.mu.RUnlock()
	c := &Cursor{m: m, ring: r, root: root, epoch: r.epoch, seq: r.next()}
	if events, complete := r.after(root.revision); complete && root.epoch == r.epoch {
		c.pending = events
		c.root = m.root.Load()
		return c
	}
	// A mismatched epoch makes Next compute a diff, outside the lock.
	c.epoch = r.epoch - 1
	return c
}

var closed = func() chan struct{} {
	c := make(chan struct{})
	close(c)
	return c
}()

// Wait returns a channel that is closed when Next has events. Call it again after
// each Next.
func (c *Cursor) Wait() <-chan struct{} {
	r := c.ring
	r.mu.RLock()
	defer r.mu.RUnlock()
	if c.isBehind() {
		return closed
	}
	return r.wake.Next()
}

// WaitFor is like Wait, but may sleep through the events that do not match, which Next may then leave out.
// It is for readers of which there are thousands. The writer calls match with the state after the event,
// so it must be quick and use nothing else that changes. Only the channel of the latest call is valid.
// If match panics, so does Next.
//
// If node is not empty, match does not see sessions, nor the rows, module instances and pre-flight results of other
// nodes, nor the workloads without a pod on node and their intercepts. So those cost the writer nothing for each
// reader. node must not change between calls.
func (c *Cursor) WaitFor(node string, match func(*Root, Event) bool) <-chan struct{} {
	r := c.ring
	r.mu.Lock()
	defer r.mu.Unlock()
	if c.isBehind() {
		return closed
	}
	if r.filters[node] == nil {
		r.filters[node] = make(map[*Cursor]filter)
	}
	f := filter{match: match, wake: make(chan struct{}), from: c.seq}
	r.filters[node][c] = f
	return f.wake
}

// ChangesSession returns an argument for [Cursor.WaitFor] that matches the events of one session.
func ChangesSession(id string) func(*Root, Event) bool {
	return func(_ *Root, e Event) bool { return e.Table == TableSessions && e.Key == id }
}

// isBehind reports whether Next has events. The ring's lock must be held.
func (c *Cursor) isBehind() bool {
	r := c.ring
	return c.root == nil || len(c.pending) > 0 || c.epoch != r.epoch || c.seq != r.next()
}

// Next returns the events since the previous call, if any. It never blocks.
func (c *Cursor) Next() Batch {
	root, spans, complete := c.advance()
	b := Batch{Events: c.pending, Root: root}
	c.pending = nil
	switch {
	case c.root == nil, !complete && c.root.revision < c.after:
		// In the second case the machine skipped over the reader's revision, so a diff
		// would miss rows that only the reader has seen.
		b.Events, b.Resync, b.Full = Diff(nil, root), true, true
		c.after = 0
	case !complete:
		b.Events, b.Resync = append(b.Events, Diff(c.root, root)...), true
		// A restore may move the revision backward.
		c.after = 0
	case len(spans) == 1 && b.Events == nil && spans[0][0].Revision > c.after:
		b.Events = spans[0]
	default:
		for _, span := range spans {
			for _, e := range span {
				if e.Revision > c.after {
					b.Events = append(b.Events, e)
				}
			}
		}
	}
	c.root = root
	return b
}

// advance moves the cursor to the end of the ring, and returns the events that it has passed.
func (c *Cursor) advance() (root *Root, spans [][]Event, complete bool) {
	r := c.ring
	r.mu.RLock()
	defer r.mu.RUnlock()
	if c.repeatPanic != nil {
		c.repeatPanic()
	}
	root = c.m.root.Load()
	spans, complete = r.since(c.epoch, c.seq)
	c.epoch, c.seq = r.epoch, r.next()
	return root, spans, complete
}
