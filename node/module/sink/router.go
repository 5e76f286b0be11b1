package sink

import (
	"context"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"trivet/internal/retry"
)

const (
	// Queue sizes in bytes. A single module can fill about half of a queue.
	sinkQueueBytes         = 8 << 20
	subscriptionQueueBytes = 4 << 20
	// writeDelay is how long rows accumulate before they are written as one batch.
	writeDelay = 250 * time.Millisecond
)

var rowsDesc = prometheus.NewDesc("trivet_node_modules_rows_total", "Module rows by sink and outcome.", []string{"module", "sink", "outcome"}, nil)

// A Router copies rows to sinks and subscriptions. It is safe for concurrent use.
type Router struct {
	queues  map[string]*queue // by sink name
	cancel  context.CancelFunc
	writers sync.WaitGroup

	mu            sync.Mutex
	schemas       map[string]*Schema // guarded by mu; the latest of each module
	subscriptions []*Subscription    // guarded by mu
}

// NewRouter starts a writer for each named sink. The caller must close the Router
// before closing the sinks.
func NewRouter(sinks map[string]Sink, logger *slog.Logger) *Router {
	ctx, cancel := context.WithCancel(context.Background())
	r := &Router{queues: make(map[string]*queue), cancel: cancel, schemas: make(map[string]*Schema)}
	for name, sink := range sinks {
		q := newQueue(sinkQueueBytes)
		r.queues[name] = q
		r.writers.Go(func() { writeLoop(ctx, q, sink, logger.With("sink", name)) })
	}
	return r
}

// Close writes the queued rows and stops the writers.
func (r *Router) Close() {
	r.cancel()
	r.writers.Wait()
}

// writeLoop moves batches from q to sink until ctx is done, and then once more.
func writeLoop(ctx context.Context, q *queue, sink Sink, logger *slog.Logger) {
	for closing := false; !closing; {
		select {
		case <-q.ready:
		case <-ctx.Done():
		}
		closing = retry.Sleep(ctx, writeDelay) != nil
		for _, batch := range q.drain() {
			batch.Dropped = q.stats(batch.Module).Unrecorded
			err := sink.Write(batch)
			q.recordWrite(batch, err)
			if err != nil {
				logger.Error("failed to write rows", "module", batch.Module, "rows", batch.Len(), "err", err)
			}
		}
		if err := sink.Prune(); err != nil {
			logger.Error("failed to prune rows", "err", err)
		}
	}
}

// Stats returns the named sink's counters for a module, summed over its versions.
func (r *Router) Stats(sink, module string) Stats { return r.queues[sink].stats(module) }

// Describe implements [prometheus.Collector].
func (r *Router) Describe(out chan<- *prometheus.Desc) { out <- rowsDesc }

// Collect implements [prometheus.Collector].
func (r *Router) Collect(out chan<- prometheus.Metric) {
	r.mu.Lock()
	modules := slices.Collect(maps.Keys(r.schemas))
	r.mu.Unlock()
	for sink, q := range r.queues {
		for _, module := range modules {
			stats := q.stats(module)
			out <- prometheus.MustNewConstMetric(rowsDesc, prometheus.CounterValue, float64(stats.Written), module, sink, "written")
			out <- prometheus.MustNewConstMetric(rowsDesc, prometheus.CounterValue, float64(stats.Dropped), module, sink, "dropped")
		}
	}
}

// A Table accepts the rows of one version of a module.
type Table struct {
	router *Router
	schema *Schema
}

// Table announces a schema to all consumers and returns the Table for its rows.
func (r *Router) Table(schema *Schema) *Table {
	r.mu.Lock()
	r.schemas[schema.Module] = schema
	r.mu.Unlock()
	t := &Table{router: r, schema: schema}
	t.Append(nil)
	return t
}

// Append queues concatenated rows for every consumer. It neither blocks nor retains rows.
func (t *Table) Append(rows []byte) {
	r, batch := t.router, Batch{Schema: t.schema, Data: rows}
	for _, q := range r.queues {
		q.put(batch)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, s := range r.subscriptions {
		if s.module == batch.Module {
			s.queue.put(batch)
		}
	}
}

// A Subscription receives the live rows of one module. It is not safe for
// concurrent use.
type Subscription struct {
	router  *Router
	module  string
	queue   *queue
	dropped uint64 // total at the last Drain
}

// Subscribe returns a subscription to a module, which need not be running yet. The
// caller must close it.
func (r *Router) Subscribe(module string) *Subscription {
	s := &Subscription{router: r, module: module, queue: newQueue(subscriptionQueueBytes)}
	r.mu.Lock()
	defer r.mu.Unlock()
	if schema := r.schemas[module]; schema != nil {
		s.queue.put(Batch{Schema: schema})
	}
	r.subscriptions = append(r.subscriptions, s)
	return s
}

// Ready returns a channel that is signaled when Drain may have results.
func (s *Subscription) Ready() <-chan struct{} { return s.queue.ready }

// Drain returns the queued batches, oldest first, and the number of rows dropped
// since the previous call. An empty batch announces a schema.
func (s *Subscription) Drain() (batches []Batch, missed uint64) {
	batches = s.queue.drain()
	missed = s.queue.stats(s.module).Dropped - s.dropped
	s.dropped += missed
	return batches, missed
}

// Close ends the subscription.
func (s *Subscription) Close() {
	r := s.router
	r.mu.Lock()
	defer r.mu.Unlock()
	r.subscriptions = slices.DeleteFunc(r.subscriptions, func(other *Subscription) bool { return other == s })
}
