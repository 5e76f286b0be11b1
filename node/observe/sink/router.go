package sink

import (
	"cmp"
	"maps"
	"slices"
	"sync"

	"trivet/rowset"
)

// subscriptionBytes is the queue size of a subscription.
const subscriptionBytes = 4 << 20

// A Router copies rows to sinks and subscriptions. It is safe for concurrent use.
type Router struct {
	sinks []Sink

	mu            sync.RWMutex
	runs          map[string]*fanout // guarded by mu; by module
	subscriptions []*Subscription    // guarded by mu
}

// NewRouter returns a Router. The caller keeps ownership of the sinks.
func NewRouter(sinks ...Sink) *Router {
	return &Router{sinks: sinks, runs: make(map[string]*fanout)}
}

// Status returns the status of each sink that knows the table. For the name of a module, it
// combines all its tables.
func (r *Router) Status(name string) []Status {
	var all []Status
	for _, sink := range r.sinks {
		sum, statuses := Status{}, sink.Status()
		for _, table := range slices.Sorted(maps.Keys(statuses)) {
			if rowset.Selects(name, table) {
				s := statuses[table]
				sum = Status{
					Sink: sink.Name(), Written: sum.Written + s.Written, Dropped: sum.Dropped + s.Dropped,
					Pending: sum.Pending + s.Pending, Lag: max(sum.Lag, s.Lag), Err: cmp.Or(sum.Err, s.Err),
				}
			}
		}
		if sum.Sink != "" {
			all = append(all, sum)
		}
	}
	return all
}

// Open begins a run of a module in all sinks and announces its columns to the
// subscriptions. The caller must close the table.
func (r *Router) Open(schema Schema) Table {
	f := &fanout{router: r, schema: schema}
	for _, sink := range r.sinks {
		if table := sink.Open(schema); table != nil {
			f.tables = append(f.tables, table)
		}
	}
	r.mu.Lock()
	r.runs[schema.Module] = f
	r.mu.Unlock()
	f.publish(rowset.Block{Columns: schema.Columns})
	return f
}

// A fanout is the Table of a Router.
type fanout struct {
	router *Router
	schema Schema
	tables []Table
}

func (f *fanout) publish(b rowset.Block) {
	f.router.mu.RLock()
	defer f.router.mu.RUnlock()
	for _, s := range f.router.subscriptions {
		if s.module == f.schema.Module {
			s.put(b)
		}
	}
}

func (f *fanout) Append(b rowset.Block) {
	if b.Len == 0 {
		return
	}
	for _, table := range f.tables {
		table.Append(b)
	}
	f.publish(b)
}

func (f *fanout) Close() {
	for _, table := range f.tables {
		table.Close()
	}
	r := f.router
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.runs[f.schema.Module] == f {
		delete(r.runs, f.schema.Module)
	}
}

// A Subscription receives the live rows of one module.
type Subscription struct {
	router *Router
	module string
	ready  chan struct{}

	mu     sync.Mutex
	queue  Queue  // guarded by mu
	missed uint64 // guarded by mu; since the last Drain
}

// Subscribe returns a subscription to a module, which need not be running yet. The
// caller must close it.
func (r *Router) Subscribe(module string) *Subscription {
	s := &Subscription{router: r, module: module, ready: make(chan struct{}, 1), queue: Queue{Limit: subscriptionBytes}}
	r.mu.Lock()
	defer r.mu.Unlock()
	if run := r.runs[module]; run != nil {
		s.put(rowset.Block{Columns: run.schema.Columns})
	}
	r.subscriptions = append(r.subscriptions, s)
	return s
}

func (s *Subscription) put(b rowset.Block) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.queue.Put(b) {
		s.missed += uint64(b.Len)
	}
	select {
	case s.ready <- struct{}{}:
	default:
	}
}

// Ready returns a channel that is signaled when Drain may have results.
func (s *Subscription) Ready() <-chan struct{} { return s.ready }

// Drain returns the queued blocks, oldest first, and the number of rows dropped
// since the previous call. The caller owns the blocks. An empty block announces the
// columns of a run.
func (s *Subscription) Drain() (blocks []rowset.Block, missed uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	missed, s.missed = s.missed, 0
	return s.queue.Drain(), missed
}

// Close ends the subscription.
func (s *Subscription) Close() {
	r := s.router
	r.mu.Lock()
	defer r.mu.Unlock()
	r.subscriptions = slices.DeleteFunc(r.subscriptions, func(other *Subscription) bool { return other == s })
}
