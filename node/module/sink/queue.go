package sink

import (
	"sync"
	"time"
)

// Stats holds one consumer's row counters for one module.
type Stats struct {
	Written, Dropped uint64
	// Unrecorded is the part of Dropped that the sink has not yet received in
	// [Batch.Dropped]. These rows were dropped after LastWrite.
	Unrecorded uint64
	// LastWrite is the time of the last successful write, or of the module's first start.
	LastWrite time.Time
}

// A queue buffers rows for one consumer. It is safe for concurrent use.
type queue struct {
	limit int           // in bytes
	ready chan struct{} // signaled by put

	mu      sync.Mutex
	size    int                 // guarded by mu; in bytes
	modules map[string]*backlog // guarded by mu
}

// A backlog is one module's share of a queue.
type backlog struct {
	batches []Batch
	size    int
	stats   Stats
}

func newQueue(limit int) *queue {
	return &queue{limit: limit, ready: make(chan struct{}, 1), modules: make(map[string]*backlog)}
}

// put copies batch into the queue, or drops it if it does not fit.
func (q *queue) put(batch Batch) {
	q.mu.Lock()
	defer q.mu.Unlock()
	select {
	case q.ready <- struct{}{}:
	default:
	}
	b := q.modules[batch.Module]
	if b == nil {
		b = &backlog{stats: Stats{LastWrite: time.Now()}}
		q.modules[batch.Module] = b
	}
	// A module may hold no more than the space that is still free, so a flood
	// leaves room for the others.
	if len(batch.Data) > 0 && b.size+len(batch.Data) > q.limit-q.size {
		b.countDropped(batch)
		return
	}
	if n := len(b.batches); n == 0 || b.batches[n-1].Schema != batch.Schema && b.batches[n-1].Len() > 0 {
		b.batches = append(b.batches, Batch{})
	}
	last := &b.batches[len(b.batches)-1]
	last.Schema, last.Data = batch.Schema, append(last.Data, batch.Data...)
	b.size += len(batch.Data)
	q.size += len(batch.Data)
}

func (b *backlog) countDropped(batch Batch) {
	b.stats.Dropped += uint64(batch.Len())
	b.stats.Unrecorded += uint64(batch.Len())
}

// drain removes and returns all batches, in order within each module.
func (q *queue) drain() []Batch {
	q.mu.Lock()
	defer q.mu.Unlock()
	var batches []Batch
	for _, b := range q.modules {
		batches = append(batches, b.batches...)
		b.batches, b.size = nil, 0
	}
	q.size = 0
	return batches
}

// recordWrite counts the result of writing a drained batch.
func (q *queue) recordWrite(batch Batch, err error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	b := q.modules[batch.Module]
	if err != nil {
		b.countDropped(batch)
	} else if batch.Len() > 0 {
		b.stats.Written += uint64(batch.Len())
		b.stats.Unrecorded -= batch.Dropped
		b.stats.LastWrite = time.Now()
	}
}

func (q *queue) stats(module string) Stats {
	q.mu.Lock()
	defer q.mu.Unlock()
	if b := q.modules[module]; b != nil {
		return b.stats
	}
	return Stats{}
}
