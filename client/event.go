package client

import (
	"context"
	"io"
	"net/netip"
	"slices"
	"sync"
	"time"
)

// EventKind is the type of an [Event]. The values are stable.
type EventKind string

// Event kinds.
const (
	// EventConnected means that the session is connected to Server.
	EventConnected EventKind = "connected"
	// EventReconnecting means that the session has lost its server. It is sent again
	// if no other server is reachable.
	EventReconnecting EventKind = "reconnecting"
	// EventRenewed means that the session ID has changed because the session expired
	// or the cluster was restored. Intercepts are recreated as needed.
	EventRenewed EventKind = "renewed"
	// EventWaiting means that an intercept waits for its pods or for a tunnel to a node.
	EventWaiting EventKind = "waiting"
	// EventActive means that an intercept is receiving traffic.
	EventActive EventKind = "active"
	// EventNoAgent means that an intercept is suspended until it has a pod to intercept.
	EventNoAgent EventKind = "no-agent"
	// EventFailed means that an intercept has ended with Err.
	EventFailed EventKind = "failed"
	// EventRemoved means that an intercept was removed by any user or that its lease
	// expired.
	EventRemoved EventKind = "removed"
	// EventWarning reports a recoverable problem in Message and Hint.
	EventWarning EventKind = "warning"
	// EventIdleConnections names, in Message, connections that are older than the intercept and have carried
	// nothing yet. If they turn out to be HTTP/2, an EventWarning follows.
	EventIdleConnections EventKind = "idle-connections"
	// EventConnection means that an inbound connection has reached the local process.
	EventConnection EventKind = "connection"
	// EventClosed means that a connection has closed. It sets BytesIn, BytesOut and
	// Duration.
	EventClosed EventKind = "closed"
	// EventRequest means that an HTTP request has ended. It sets Request and Duration, which
	// runs from the delivery of the request line to the last byte of the response.
	EventRequest EventKind = "request"
	// EventCaught means that a catch has put the exchange ID into [SessionOptions.Capture].
	EventCaught EventKind = "caught"
	// EventOmitted stands for Count requests beyond [SessionOptions.RequestRate].
	EventOmitted EventKind = "omitted"
	// EventHolding means that connections wait for up to Duration for the local process.
	EventHolding EventKind = "holding"
	// EventResumed means that connections have resumed on another path, or that a node
	// is reachable again. Duration is the longest pause.
	EventResumed EventKind = "resumed"
	// EventRefused means that an inbound connection was refused for the reason in
	// Message.
	EventRefused EventKind = "refused"
	// EventFallback means that Count intercepted connections went to the application,
	// or were dropped, for the reason in Message.
	EventFallback EventKind = "fallback"
)

// perConnection reports whether k concerns a single connection rather than a state
// change.
func (k EventKind) perConnection() bool {
	return k == EventConnection || k == EventClosed || k == EventRefused || k == EventRequest || k == EventOmitted || k == EventCaught
}

// An Event is a change in a session, an intercept or a connection. Fields that do
// not apply to its kind are zero.
type Event struct {
	Time time.Time
	Kind EventKind
	// Intercept is the name of the intercept.
	Intercept string
	// Server and Address identify the server.
	Server, Address string
	// Message describes the event and Hint suggests a remedy, each in one line.
	Message, Hint string
	// Err is the error that caused the event, if any.
	Err error
	// From is the source address of the connection, and ID identifies it within the
	// session.
	From netip.AddrPort
	ID   uint64
	// Route is the path on which the connection arrived: "direct" or "relay ADDRESS".
	Route string
	// HTTP is set on EventConnection and EventClosed if request events describe the
	// connection's traffic.
	HTTP    bool
	Request *Request
	// Start is when the request of an EventCaught began, on the clock of its node.
	Start time.Time
	// BytesIn and BytesOut count the bytes to and from the local process.
	BytesIn, BytesOut uint64
	Duration          time.Duration
	// Count is the number of connections or requests, or 0 if the node could not count them.
	Count uint64
	// Missed is the number of events dropped since the previous call of Next.
	Missed uint64
}

// maxEvents is the capacity of a session's event queue.
const maxEvents = 1024

// An eventQueue is a bounded FIFO. When it is full, it drops per-connection events
// first, so that a burst of traffic cannot displace state changes.
type eventQueue struct {
	mu     sync.Mutex
	events []Event       // guarded by mu
	missed uint64        // guarded by mu; dropped since the last read
	closed bool          // guarded by mu
	wake   chan struct{} // capacity 1
}

func newEventQueue() *eventQueue { return &eventQueue{wake: make(chan struct{}, 1)} }

func (q *eventQueue) put(e Event) {
	q.mu.Lock()
	if !q.closed {
		if len(q.events) == maxEvents {
			q.drop()
		}
		q.events = append(q.events, e)
	}
	q.mu.Unlock()
	signal(q.wake)
}

func (q *eventQueue) drop() {
	// Without a per-connection event, the oldest one goes.
	at := max(0, slices.IndexFunc(q.events, func(e Event) bool { return e.Kind.perConnection() }))
	q.missed++
	copy(q.events[1:], q.events[:at]) // at is usually 0
	q.events = q.events[1:]
}

func (q *eventQueue) close() {
	q.mu.Lock()
	q.closed = true
	q.mu.Unlock()
	signal(q.wake)
}

// next waits for an event. It returns io.EOF once the queue is closed and empty.
func (q *eventQueue) next(ctx context.Context) (Event, error) {
	for {
		q.mu.Lock()
		if len(q.events) > 0 {
			e := q.events[0]
			q.events = q.events[1:]
			e.Missed, q.missed = q.missed, 0
			more := len(q.events) > 0 || q.closed
			q.mu.Unlock()
			if more { // wake other readers
				signal(q.wake)
			}
			return e, nil
		}
		closed := q.closed
		q.mu.Unlock()
		if closed {
			signal(q.wake) // for the other readers
			return Event{}, io.EOF
		}
		select {
		case <-q.wake:
		case <-ctx.Done():
			return Event{}, context.Cause(ctx)
		}
	}
}
