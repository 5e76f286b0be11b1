package module

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"trivet/internal/module/modbundle"
	"trivet/node/module/deploy"
	"trivet/node/module/instance"
	"trivet/node/module/peernames"
	"trivet/node/module/pods"
	"trivet/node/module/sink"
	"trivet/node/module/sink/sqlite"
	"trivet/node/module/worker"
	"trivet/proto/trivet/row/v1/rowset"
)

// lossInterval is how often a worker's loss counters are turned into gaps.
const lossInterval = 500 * time.Millisecond

// A runner starts workers and connects them to the sinks.
type runner struct {
	workers *worker.Host
	pods    *pods.Resolver
	peers   *peernames.Resolver
	router  *sink.Router
	store   *sqlite.Store
	// exiting is closed when the process begins to shut down.
	exiting <-chan struct{}
}

// A run is a worker that counts as done only when its sinks have been closed.
type run struct {
	*worker.Worker
	lookup    *pods.Lookup
	peers     *peernames.Lookup
	done      chan struct{}
	stoppedAt atomic.Pointer[time.Time] // set by Stop
}

func (r *run) Done() <-chan struct{} { return r.done }

func (r *run) Warnings() []string {
	return slices.Concat(r.Worker.Warnings(), r.lookup.Warnings(), r.peers.Warnings())
}

func (r *run) Stop() error {
	r.stoppedAt.CompareAndSwap(nil, new(time.Now()))
	err := r.Worker.Stop()
	<-r.done
	return err
}

// start is a [deploy.StartFunc].
func (r *runner) start(ctx context.Context, b *modbundle.Bundle) (deploy.Running, error) {
	m := b.Manifest
	columns := m.Schema().WithPodNames()
	table := r.router.Open(sink.Schema{Module: m.Name, Columns: columns.WithPeerNames(), Metrics: m.Metrics})
	lookup, peerLookup := r.pods.Open(m), r.peers.Open(columns)
	w, err := r.workers.Start(ctx, b, func(rows rowset.Block) { table.Append(peerLookup.Annotate(lookup.Annotate(rows))) })
	if err != nil {
		lookup.Close()
		table.Close()
		return nil, err
	}
	current := &run{Worker: w, lookup: lookup, peers: peerLookup, done: make(chan struct{})}
	began := time.Now()
	r.store.RecordStart(m.Name)
	go func() {
		defer close(current.done)
		defer table.Close()
		defer lookup.Close()
		r.recordLosses(m.Name, w, began)
		r.recordStop(m.Name, current)
	}()
	return current, nil
}

// recordLosses records the events that a worker loses, until it exits.
func (r *runner) recordLosses(module string, w *worker.Worker, since time.Time) {
	ticker := time.NewTicker(lossInterval)
	defer ticker.Stop()
	var before instance.Counters
	for exited := false; !exited; {
		select {
		case <-ticker.C:
		case <-w.Done():
			exited = true
		}
		after, now := w.Counters(), time.Now()
		if after.Dropped > before.Dropped {
			r.store.RecordGap(module, sqlite.Gap{Cause: sqlite.CauseKernel, From: since, To: now, Rows: after.Dropped - before.Dropped})
		}
		if after.Failed > before.Failed {
			r.store.RecordGap(module, sqlite.Gap{Cause: sqlite.CauseConvert, From: since, To: now, Rows: after.Failed - before.Failed})
		}
		before, since = after, now
	}
}

func (r *runner) recordStop(module string, ended *run) {
	at, cause := time.Now(), sqlite.CauseFailed
	if requested := ended.stoppedAt.Load(); requested != nil {
		at, cause = *requested, sqlite.CauseStopped
	}
	select {
	case <-r.exiting:
		cause = sqlite.CauseRestart
	default:
	}
	r.store.RecordStop(module, at, cause)
}
