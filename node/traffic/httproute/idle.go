package httproute

import (
	"sync/atomic"
	"time"
)

const (
	// minIdleTimeout tells a server's timeout from its other reasons to close a connection.
	minIdleTimeout = 500 * time.Millisecond
	// timerJitter is how much later than its timeout a server may close. Gunicorn looks once a second.
	timerJitter = 2 * time.Second
)

// An IdleTimeout learns when a server closes idle connections, so that a request which comes just
// before that gets a new connection. On the old one it would race with the close, and the time that
// it has spent in the router would count against it. The zero value and nil know no timeout.
// It is safe for concurrent use.
type IdleTimeout struct{ nanoseconds atomic.Int64 }

// observe records that the server has closed a connection after the given idle time.
func (t *IdleTimeout) observe(idle time.Duration) {
	if t == nil || idle < minIdleTimeout {
		return
	}
	// A close can be seen late but never early, so the shortest time counts until one contradicts it.
	known := time.Duration(t.nanoseconds.Load())
	if known == 0 || idle < known || idle > known+timerJitter {
		t.nanoseconds.Store(int64(idle))
	}
}

// isNear reports whether the server may be about to close a connection with the given idle time.
func (t *IdleTimeout) isNear(idle time.Duration) bool {
	if t == nil {
		return false
	}
	known := time.Duration(t.nanoseconds.Load())
	return known > 0 && idle >= known-known/8 && idle <= known+timerJitter
}
