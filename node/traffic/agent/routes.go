package agent

import (
	"context"
	"maps"
	"slices"
	"sync"
)

// route is a target for as long as it stands.
type route struct {
	target
	// ctx ends when connections of the port no longer go there.
	ctx    context.Context
	cancel context.CancelFunc
	// life ends when there is no such intercept any more, with what is open.
	life context.Context
}

// life is an intercept's, for as long as the manager knows it.
type life struct {
	ctx context.Context
	end context.CancelFunc
}

// routes say where stolen connections go. The actor replaces them, the
// connections read them. The zero value is not usable; make one with
// newRoutes.
type routes struct {
	mu      sync.Mutex
	byPort  map[portID]*route // guarded by mu
	known   bool              // guarded by mu; the manager has spoken
	closed  bool              // guarded by mu; the agent is gone
	lives   map[string]life   // guarded by mu; by intercept
	changed chan struct{}     // guarded by mu; closed at any change
}

func newRoutes() *routes {
	return &routes{byPort: map[portID]*route{}, lives: map[string]life{}, changed: make(chan struct{})}
}

// lookup returns where connections of the port go, nil for the app. While
// known is false nobody can tell yet; changed is closed when that may have
// changed.
func (r *routes) lookup(port portID) (to *route, known bool, changed <-chan struct{}) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.byPort[port], r.known || r.closed, r.changed
}

// set replaces all routes. One whose target is the same as before stays.
func (r *routes) set(targets map[portID]target) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.closed {
		return
	}
	next := make(map[portID]*route, len(targets))
	for port, t := range targets {
		if old := r.byPort[port]; old != nil && old.target == t {
			next[port] = old
			delete(r.byPort, port)
			continue
		}
		ctx, cancel := context.WithCancel(context.Background())
		l, ok := r.lives[t.Intercept]
		if !ok {
			l.ctx, l.end = context.WithCancel(context.Background())
			r.lives[t.Intercept] = l
		}
		next[port] = &route{target: t, ctx: ctx, cancel: cancel, life: l.ctx}
	}
	r.replace(next)
	r.known = true
}

// open lists the intercepts that may have something open.
func (r *routes) open() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Collect(maps.Keys(r.lives))
}

// end ends what is open of an intercept that there is no more. One that has a route
// is there again: its connections must not end as soon as they begin.
func (r *routes) end(intercept string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, to := range r.byPort {
		if to.Intercept == intercept {
			return
		}
	}
	if l, ok := r.lives[intercept]; ok {
		l.end()
		delete(r.lives, intercept)
	}
}

// forget ends an intercept that there is no more, in a process that takes no connections:
// nobody has told it that the route is gone.
func (r *routes) forget(intercept string) {
	r.mu.Lock()
	for port, to := range r.byPort {
		if to.Intercept == intercept {
			to.cancel()
			delete(r.byPort, port)
		}
	}
	r.mu.Unlock()
	r.end(intercept)
}

// close sends everything to the app from now on.
func (r *routes) close() {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.closed {
		r.closed = true
		r.replace(map[portID]*route{})
	}
}

// replace ends what is left of the old routes. It is called with mu held.
func (r *routes) replace(next map[portID]*route) {
	for _, old := range r.byPort {
		old.cancel()
	}
	r.byPort = next
	close(r.changed)
	r.changed = make(chan struct{})
}
