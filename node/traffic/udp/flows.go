//go:build linux

package udp

import (
	"cmp"
	"container/list"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"trivet/internal/runtime/progress"
)

// Limits bounds a pod's flows. Zero fields use the defaults.
type Limits struct {
	// Flows is the maximum number of flows.
	Flows int
	// FlowBytes and Bytes limit the queued bytes per flow and in total.
	FlowBytes, Bytes int
	// EvictAfter is how long a flow must be idle to be evicted from a full table.
	EvictAfter time.Duration
	// IsQueryPort, if set, reports whether each datagram to port expects exactly one
	// reply, as with DNS. Such flows close once all queries are answered.
	IsQueryPort func(port uint16) bool
	// OnFull, if set, is called when a datagram is dropped because other flows have used up a limit. It
	// must not block or use the table.
	OnFull func()
}

// Default limits.
const (
	// DefaultFlows stays below the servers' limit of 256 tunnels per user.
	DefaultFlows = 192
	// DefaultFlowBytes holds about 16 maximum-size datagrams.
	DefaultFlowBytes  = 1 << 20
	DefaultBytes      = 16 << 20
	DefaultEvictAfter = 2 * time.Second
)

// overhead is counted per queued datagram, so that empty datagrams are bounded too.
const overhead = 64

func (l Limits) withDefaults() Limits {
	l.Flows = cmp.Or(l.Flows, DefaultFlows)
	l.FlowBytes = cmp.Or(l.FlowBytes, DefaultFlowBytes)
	l.Bytes = cmp.Or(l.Bytes, DefaultBytes)
	l.EvictAfter = cmp.Or(l.EvictAfter, DefaultEvictAfter)
	if l.OnFull == nil {
		l.OnFull = func() {}
	}
	return l
}

// Counters holds datagram statistics. Several Flows may share one.
type Counters struct {
	// Received counts queued datagrams and Answered counts sent replies.
	Received, Answered atomic.Uint64
	// NoFlow and NoRoom count drops due to a full table or unusable addresses, and to a full queue.
	NoFlow, NoRoom atomic.Uint64
	// Unsent counts replies that the kernel rejected.
	Unsent atomic.Uint64
	// Evicted counts idle flows closed to make room.
	Evicted atomic.Uint64
}

// Transport is the part of Socket that Flows uses.
type Transport interface {
	Receive(b []byte) (n int, peer, dst netip.AddrPort, err error)
	Reply(b []byte, from, peer netip.AddrPort) error
}

// Flows is the table of a pod's open flows.
type Flows struct {
	transport Transport
	limits    Limits
	counts    *Counters
	buf       []byte // used only by Next

	mu    sync.Mutex
	byKey map[flowKey]*Flow // guarded by mu
	// active lists exactly the flows of byKey, most recently used first; guarded by mu.
	active list.List
	bytes  int // guarded by mu; the sum of the flows' bytes, at most limits.Bytes
}

type flowKey struct{ peer, dst netip.AddrPort }

// NewFlows returns an empty table. The caller must keep transport open while flows
// exist.
func NewFlows(transport Transport, limits Limits, counts *Counters) *Flows {
	return &Flows{
		transport: transport, limits: limits.withDefaults(), counts: counts,
		buf: make([]byte, MaxSize), byKey: map[flowKey]*Flow{},
	}
}

// Next receives one datagram and queues it. If that starts a new flow, Next returns
// it and the caller must close it; otherwise it returns nil.
func (t *Flows) Next() (*Flow, error) {
	n, peer, dst, err := t.transport.Receive(t.buf)
	if err != nil {
		return nil, err
	}
	// Linux delivers IPv6 datagrams in which only one address is IPv4-mapped. They cannot be answered.
	if peer.Addr().Is4() != dst.Addr().Is4() {
		t.counts.NoFlow.Add(1)
		return nil, nil
	}
	return t.enqueue(flowKey{peer, dst}, t.buf[:n], time.Now()), nil
}

// enqueue queues b and returns its flow if that is new. A new flow enters the table only with its
// first datagram, because nobody would close a flow that was never returned.
func (t *Flows) enqueue(key flowKey, b []byte, now time.Time) *Flow {
	defer progress.Watch().End()
	t.mu.Lock()
	defer t.mu.Unlock()
	f := t.byKey[key]
	isNew := f == nil
	if isNew {
		if len(t.byKey) >= t.limits.Flows && !t.evictLocked(now) {
			t.counts.NoFlow.Add(1)
			t.limits.OnFull()
			return nil
		}
		f = &Flow{table: t, key: key, wake: make(chan struct{}, 1)}
	}
	size := len(b) + overhead
	// Only this flow is over its limit, so OnFull is not called.
	if f.bytes+size > t.limits.FlowBytes {
		t.counts.NoRoom.Add(1)
		return nil
	}
	if t.bytes+size > t.limits.Bytes {
		t.counts.NoRoom.Add(1)
		t.limits.OnFull()
		return nil
	}
	if isNew {
		t.byKey[key] = f
		f.element = t.active.PushFront(f)
	}
	t.touchLocked(f, now)
	f.queue = append(f.queue, append([]byte(nil), b...))
	f.bytes += size
	f.unanswered++
	t.bytes += size
	t.counts.Received.Add(1)
	f.signal()
	if isNew {
		return f
	}
	return nil
}

// touchLocked marks f as recently used.
func (t *Flows) touchLocked(f *Flow, now time.Time) {
	if !f.closed {
		f.lastActive = now
		t.active.MoveToFront(f.element)
	}
}

// evictLocked closes the least recently used flow if it has been idle long enough,
// and reports whether it did.
func (t *Flows) evictLocked(now time.Time) bool {
	oldest := t.active.Back()
	if oldest == nil || now.Sub(oldest.Value.(*Flow).lastActive) < t.limits.EvictAfter {
		return false
	}
	t.counts.Evicted.Add(1)
	t.removeLocked(oldest.Value.(*Flow))
	return true
}

// removeLocked closes f.
func (t *Flows) removeLocked(f *Flow) {
	if f.closed {
		return
	}
	f.closed = true
	delete(t.byKey, f.key)
	t.active.Remove(f.element)
	t.bytes -= f.bytes
	f.queue, f.bytes = nil, 0
	if f.timer != nil {
		f.timer.Stop()
	}
	f.signal()
}

// Close closes all current flows. The table remains usable.
func (t *Flows) Close() {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, f := range t.byKey {
		t.removeLocked(f)
	}
}

// recordReply counts a reply and closes a query flow that has no more pending.
func (t *Flows) recordReply(f *Flow) {
	t.mu.Lock()
	defer t.mu.Unlock()
	f.unanswered--
	if f.unanswered <= 0 && t.limits.IsQueryPort != nil && t.limits.IsQueryPort(f.key.dst.Port()) {
		t.removeLocked(f)
	}
}

// reply sends b to f's peer. Errors other than os.ErrClosed and EMSGSIZE count as
// packet loss.
func (t *Flows) reply(f *Flow, b []byte) error {
	err := t.transport.Reply(b, f.key.dst, f.key.peer)
	t.recordReply(f)
	switch {
	case err == nil:
		t.counts.Answered.Add(1)
	case errors.Is(err, os.ErrClosed):
		return err
	case errors.Is(err, syscall.EMSGSIZE):
		t.counts.Unsent.Add(1)
		return fmt.Errorf("flow from %v: %w", f.key.peer, err)
	default:
		t.counts.Unsent.Add(1)
	}
	return nil
}
