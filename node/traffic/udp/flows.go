package udp

import (
	"container/list"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

// Limits of a pod's flows. Zero means the default of that name.
type Limits struct {
	// Flows is how many there can be.
	Flows int
	// FlowBytes and Bytes are what may wait to be read in one flow and in all of
	// them.
	FlowBytes, Bytes int
	// Quiet is how long nothing must have moved in a flow for it to make room for
	// a new one when there is none left.
	Quiet time.Duration
	// Questions tells the ports at which each datagram is a question with one
	// answer: a flow there ends as soon as all are answered. nil: none is known.
	Questions func(port uint16) bool
}

// The defaults.
const (
	// DefaultFlows leaves something of the 256 tunnels that servers let a user
	// have.
	DefaultFlows = 192
	// DefaultFlowBytes has room for sixteen of the largest datagrams.
	DefaultFlowBytes = 1 << 20
	DefaultBytes     = 16 << 20
	DefaultQuiet     = 2 * time.Second
)

// overhead is counted for each datagram that waits, so that empty ones are
// bounded too.
const overhead = 64

func (l Limits) withDefaults() Limits {
	for _, v := range []struct {
		limit *int
		value int
	}{{&l.Flows, DefaultFlows}, {&l.FlowBytes, DefaultFlowBytes}, {&l.Bytes, DefaultBytes}} {
		if *v.limit == 0 {
			*v.limit = v.value
		}
	}
	if l.Quiet == 0 {
		l.Quiet = DefaultQuiet
	}
	return l
}

// Counters say what became of datagrams. Several Flows may share them.
type Counters struct {
	// Received were taken for a flow, Answered were sent to visitors.
	Received, Answered atomic.Uint64
	// NoFlow found the table of flows full, NoRoom a queue.
	NoFlow, NoRoom atomic.Uint64
	// Unsent were answers that the kernel did not take: too large, no way to the
	// visitor, no memory.
	Unsent atomic.Uint64
	// Displaced counts flows, not datagrams: those that made room for new ones.
	Displaced atomic.Uint64
}

// Wire is what Flows needs of a Socket.
type Wire interface {
	Receive(b []byte) (n int, visitor, dst netip.AddrPort, err error)
	Reply(b []byte, from, visitor netip.AddrPort) error
}

// Flows is the table of a pod's flows. They leave it when they are closed; the
// table ends with its last flow and needs no Close.
type Flows struct {
	wire   Wire
	limits Limits
	counts *Counters
	buf    []byte // Next's

	mu    sync.Mutex
	byKey map[flowKey]*Flow // guarded by mu
	// active has the flows, the one in which something moved last in front;
	// guarded by mu.
	active list.List
	bytes  int // guarded by mu; that wait, overhead included
}

// flowKey names a flow: two visitors, or two addresses of the pod, never share one.
type flowKey struct{ visitor, dst netip.AddrPort }

// NewFlows makes an empty table. The wire stays the caller's, and has to be open
// for as long as there are flows.
func NewFlows(wire Wire, limits Limits, counts *Counters) *Flows {
	return &Flows{
		wire: wire, limits: limits.withDefaults(), counts: counts,
		buf: make([]byte, MaxSize), byKey: map[flowKey]*Flow{},
	}
}

// Next waits for one datagram and gives it to its flow, which it returns if it is
// a new one, to be closed by the caller, and else nil. The error is the wire's.
func (t *Flows) Next() (*Flow, error) {
	n, visitor, dst, err := t.wire.Receive(t.buf)
	if err != nil {
		return nil, err
	}
	return t.take(flowKey{visitor, dst}, t.buf[:n], time.Now()), nil
}

// take returns the flow if the datagram has begun it.
func (t *Flows) take(key flowKey, b []byte, now time.Time) *Flow {
	t.mu.Lock()
	defer t.mu.Unlock()
	f := t.byKey[key]
	fresh := f == nil
	if fresh {
		if len(t.byKey) >= t.limits.Flows && !t.displace(now) {
			t.counts.NoFlow.Add(1)
			return nil
		}
		f = &Flow{table: t, key: key, wake: make(chan struct{}, 1)}
	}
	size := len(b) + overhead
	if f.bytes+size > t.limits.FlowBytes || t.bytes+size > t.limits.Bytes {
		t.counts.NoRoom.Add(1)
		return nil
	}
	if fresh {
		t.byKey[key] = f
		f.place = t.active.PushFront(f)
	}
	t.touch(f, now)
	f.queue = append(f.queue, append([]byte(nil), b...))
	f.bytes += size
	f.open++
	t.bytes += size
	t.counts.Received.Add(1)
	f.signal()
	if fresh {
		return f
	}
	return nil
}

// touch says that something has moved in a flow. It is called with mu held.
func (t *Flows) touch(f *Flow, now time.Time) {
	if !f.closed {
		f.moved = now
		t.active.MoveToFront(f.place)
	}
}

// displace ends the flow that has been quiet for the longest, if that is long
// enough. It is called with mu held.
func (t *Flows) displace(now time.Time) bool {
	oldest := t.active.Back()
	if oldest == nil || now.Sub(oldest.Value.(*Flow).moved) < t.limits.Quiet {
		return false
	}
	t.counts.Displaced.Add(1)
	t.remove(oldest.Value.(*Flow))
	return true
}

// remove ends a flow. It is called with mu held.
func (t *Flows) remove(f *Flow) {
	if f.closed {
		return
	}
	f.closed = true
	delete(t.byKey, f.key)
	t.active.Remove(f.place)
	t.bytes -= f.bytes
	f.queue, f.bytes = nil, 0
	if f.timer != nil {
		f.timer.Stop()
	}
	f.signal()
}

// Close ends all flows. New ones may still begin.
func (t *Flows) Close() {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, f := range t.byKey {
		t.remove(f)
	}
}

// answered ends a flow that has no open question.
func (t *Flows) answered(f *Flow) {
	t.mu.Lock()
	defer t.mu.Unlock()
	f.open--
	if f.open <= 0 && t.limits.Questions != nil && t.limits.Questions(f.key.dst.Port()) {
		t.remove(f)
	}
}

// reply sends an answer. One that cannot be sent is lost, as any datagram may be;
// only the end of the wire is an error.
func (t *Flows) reply(f *Flow, b []byte) error {
	err := t.wire.Reply(b, f.key.dst, f.key.visitor)
	t.answered(f)
	switch {
	case err == nil:
		t.counts.Answered.Add(1)
	case errors.Is(err, os.ErrClosed):
		return err
	case errors.Is(err, syscall.EMSGSIZE):
		t.counts.Unsent.Add(1)
		return fmt.Errorf("flow of %v: %w", f.key.visitor, err)
	default:
		t.counts.Unsent.Add(1)
	}
	return nil
}
