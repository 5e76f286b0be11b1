package httproute

import (
	"sync"
	"sync/atomic"
	"time"
)

const (
	// minIdleTimeout tells a server's timeout from its other reasons to close a connection.
	minIdleTimeout = 500 * time.Millisecond
	// idleMargin is how much two measurements of one timeout may differ.
	idleMargin = 100 * time.Millisecond
	// timerJitter is how much later than its timeout a server may close. Gunicorn looks once a second.
	timerJitter = 2 * time.Second
)

// An IdleTimeout learns when a server closes idle connections, so that a request which comes just
// before that gets a new connection. On the old one it would race with the close, and the time that
// it has spent in the router would count against it. The zero value and nil know no timeout.
// It is safe for concurrent use.
type IdleTimeout struct {
	nanoseconds atomic.Int64

	mu sync.Mutex
	// mu guards lastIdle and lastClose, which describe the latest close that was counted.
	lastIdle  time.Duration
	lastClose time.Time
}

// observe records that the server has closed a connection that was idle since the given time.
//
// A new connection lacks what the old one had, such as a login, so a timeout must not be guessed. It takes
// two closes after the same time, the second of a connection that was still in use at the first. A restart does not do that.
func (t *IdleTimeout) observe(since, closed time.Time) {
	idle := closed.Sub(since)
	if t == nil || idle < minIdleTimeout {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if since.Before(t.lastClose) {
		return
	}
	// A close can be seen late but never early, so the shortest time counts until one contradicts it.
	switch known := time.Duration(t.nanoseconds.Load()); {
	case (idle-t.lastIdle).Abs() < idleMargin && (known == 0 || idle < known):
		t.nanoseconds.Store(int64(min(idle, t.lastIdle)))
	case idle > known+timerJitter:
		t.nanoseconds.Store(0)
	}
	t.lastIdle, t.lastClose = idle, closed
}

// isNear reports whether the server may be about to close a connection with the given idle time.
func (t *IdleTimeout) isNear(idle time.Duration) bool {
	if t == nil {
		return false
	}
	known := time.Duration(t.nanoseconds.Load())
	return known > 0 && idle >= known-idleMargin && idle <= known+timerJitter
}
