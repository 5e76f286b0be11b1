package instance

import (
	"slices"
	"time"
)

// Limits of a reorderBuffer. Beyond them, events are delivered as they are.
const (
	maxHeldBytes = 8 << 20
	maxHeldTime  = time.Second
)

// A reorderBuffer puts a response after its request. A send is reported when it returns, and by
// then another thread may have read the answer. The event of that read says where the send ends.
type reorderBuffer struct {
	deliver func(socketEvent)
	// held has the events that wait for a send, by connection. The first determines for which.
	held  map[uint64][]socketEvent
	bytes int
}

// add delivers e now, or keeps a copy.
func (b *reorderBuffer) add(e socketEvent) {
	id := e.connection()
	waiting := b.held[id]
	isEarly := e.kind() == eventReceived && e.sent() != 0
	switch {
	case waiting == nil && !isEarly:
		b.deliver(e)
	case e.kind() == eventSent:
		b.release(id, func(r socketEvent) bool { return r.sent() <= e.offset() }) // their send was lost
		b.deliver(e)
		b.release(id, func(r socketEvent) bool { return r.sent() <= e.offset()+uint64(e.size()) })
	case e.kind() == eventReceived && b.bytes+len(e) <= maxHeldBytes:
		if b.held == nil {
			b.held = make(map[uint64][]socketEvent)
		}
		e = slices.Clone(e[:socketEventSize+e.captured()])
		b.held[id], b.bytes = append(waiting, e), b.bytes+len(e)
	default:
		b.release(id, func(socketEvent) bool { return true })
		b.deliver(e)
	}
}

// release delivers the held events of a connection, up to the first that is not ready.
func (b *reorderBuffer) release(id uint64, ready func(socketEvent) bool) {
	waiting := b.held[id]
	for ; len(waiting) > 0 && ready(waiting[0]); waiting = waiting[1:] {
		b.deliver(waiting[0])
		b.bytes -= len(waiting[0])
	}
	if len(waiting) == 0 {
		delete(b.held, id)
	} else {
		b.held[id] = waiting
	}
}

// expire delivers the events that have waited too long.
func (b *reorderBuffer) expire(now time.Duration) {
	for id := range b.held {
		b.release(id, func(e socketEvent) bool { return e.sent() == 0 || now-e.time() >= maxHeldTime })
	}
}
