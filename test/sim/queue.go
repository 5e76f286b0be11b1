//go:build linux

package sim

import (
	"container/heap"
	"time"
)

// event is an action of the model, scheduled at a simulated time.
type event struct {
	at  time.Duration
	seq uint64
	// server and boot identify the server process that runs the event. The event is
	// independent of any server if server is nil.
	server *server
	boot   int
	// peer is set for messages from a client or agent.
	peer bool
	do   func()
}

// eventQueue holds future and due events.
type eventQueue struct {
	heap eventHeap
	due  []*event
	seq  uint64
}

func (q *eventQueue) add(e *event) {
	q.seq++
	e.seq = q.seq
	heap.Push(&q.heap, e)
}

// collect moves the events scheduled up to now to the due list. It drops events for
// crashed servers and defers those for paused servers.
func (q *eventQueue) collect(now time.Duration) {
	for len(q.heap) > 0 && q.heap[0].at <= now {
		e := heap.Pop(&q.heap).(*event)
		switch s := e.server; {
		case s == nil:
		case !s.isRunning(e.boot):
			continue
		case s.paused:
			s.waiting = append(s.waiting, e)
			continue
		}
		q.due = append(q.due, e)
	}
}

// take removes and returns the i-th due event. It returns nil if the event's server
// has since crashed or paused.
func (q *eventQueue) take(i int) *event {
	e := q.due[i]
	n := copy(q.due[i:], q.due[i+1:])
	q.due[i+n] = nil
	q.due = q.due[:i+n]
	if s := e.server; s != nil {
		if !s.isRunning(e.boot) {
			return nil
		}
		if s.paused {
			s.waiting = append(s.waiting, e)
			return nil
		}
	}
	return e
}

// next returns the time of the earliest future event, if any.
func (q *eventQueue) next() (time.Duration, bool) {
	if len(q.heap) == 0 {
		return 0, false
	}
	return q.heap[0].at, true
}

type eventHeap []*event

func (h eventHeap) Len() int { return len(h) }
func (h eventHeap) Less(i, j int) bool {
	return h[i].at < h[j].at || (h[i].at == h[j].at && h[i].seq < h[j].seq)
}
func (h eventHeap) Swap(i, j int) { h[i], h[j] = h[j], h[i] }
func (h *eventHeap) Push(x any)   { *h = append(*h, x.(*event)) }
func (h *eventHeap) Pop() any {
	old := *h
	e := old[len(old)-1]
	old[len(old)-1] = nil
	*h = old[:len(old)-1]
	return e
}
