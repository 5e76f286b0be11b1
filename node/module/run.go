//go:build linux

package module

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"trivet/internal/module/modbundle"
	"trivet/node/module/deploy"
	"trivet/node/module/instance"
	"trivet/node/module/worker"
	"trivet/node/observe/peernames"
	"trivet/node/observe/pods"
	"trivet/node/observe/sink"
	"trivet/node/observe/store"
	"trivet/rowset"
)

// lossInterval is how often a worker's loss counters are turned into gaps.
const lossInterval = 500 * time.Millisecond

// A runner starts workers and connects them to the sinks.
type runner struct {
	workers *worker.Host
	pods    *pods.Resolver
	peers   *peernames.Resolver
	router  *sink.Router
	store   *store.Store
	// exiting is closed when the process begins to shut down.
	exiting <-chan struct{}
}

// A run is a worker that counts as done only when its sinks have been closed.
type run struct {
	*worker.Worker
	tables    []*table
	caveats   []string
	done      chan struct{}
	stoppedAt atomic.Pointer[time.Time] // set by Stop
}

func (r *run) Done() <-chan struct{} { return r.done }

func (r *run) Warnings() []string {
	warnings := slices.Concat(r.caveats, r.Worker.Warnings())
	for _, t := range r.tables {
		for _, message := range slices.Concat(t.lookup.Warnings(), t.peers.Warnings()) {
			if !slices.Contains(warnings, message) {
				warnings = append(warnings, message)
			}
		}
	}
	return warnings
}

func (r *run) Stop() error {
	r.stoppedAt.CompareAndSwap(nil, new(time.Now()))
	err := r.Worker.Stop()
	<-r.done
	return err
}

// A table adds names to the rows of one output and passes them to the sinks.
type table struct {
	name   string
	sinks  sink.Table
	lookup *pods.Lookup
	peers  *peernames.Lookup
}

func (r *runner) openTable(m *modbundle.Manifest) *table {
	columns := m.Schema().WithPodNames()
	sinks := r.router.Open(sink.Schema{Module: m.Name, Columns: columns.WithPeerNames(), Metrics: m.Metrics})
	return &table{name: m.Name, sinks: sinks, lookup: r.pods.Open(m), peers: r.peers.Open(columns)}
}

func (t *table) append(rows rowset.Block) { t.sinks.Append(t.peers.Annotate(t.lookup.Annotate(rows))) }

func (r *run) closeTables() {
	for _, t := range r.tables {
		t.lookup.Close()
		t.sinks.Close()
	}
}

// start is a [deploy.StartFunc].
func (r *runner) start(ctx context.Context, b *modbundle.Bundle) (_ deploy.Running, err error) {
	current := &run{caveats: b.Manifest.Caveats, done: make(chan struct{})}
	var sinks []func(rowset.Block)
	for _, m := range b.Manifest.Split() {
		t := r.openTable(m)
		current.tables, sinks = append(current.tables, t), append(sinks, t.append)
	}
	current.Worker, err = r.workers.Start(ctx, b, sinks...)
	if err != nil {
		current.closeTables()
		return nil, err
	}
	began := time.Now()
	for _, t := range current.tables {
		r.store.RecordStart(t.name)
	}
	go func() {
		defer close(current.done)
		defer current.closeTables()
		r.recordLosses(current, began)
		r.recordStop(current)
	}()
	return current, nil
}

// recordLosses records the events that a worker loses, until it exits. The programs count
// them together, so any table may lack them.
func (r *runner) recordLosses(w *run, since time.Time) {
	ticker := time.NewTicker(lossInterval)
	defer ticker.Stop()
	var before instance.Counters
	for exited := false; !exited; {
		select {
		case <-ticker.C:
		case <-w.Worker.Done():
			exited = true
		}
		after, now := w.Counters(), time.Now()
		for _, t := range w.tables {
			if after.Dropped > before.Dropped {
				r.store.RecordGap(t.name, store.Gap{Cause: store.CauseKernel, From: since, To: now, Rows: after.Dropped - before.Dropped})
			}
			if after.Failed > before.Failed {
				r.store.RecordGap(t.name, store.Gap{Cause: store.CauseConvert, From: since, To: now, Rows: after.Failed - before.Failed})
			}
		}
		before, since = after, now
	}
}

func (r *runner) recordStop(ended *run) {
	at, cause := time.Now(), store.CauseFailed
	if requested := ended.stoppedAt.Load(); requested != nil {
		at, cause = *requested, store.CauseStopped
	}
	select {
	case <-r.exiting:
		cause = store.CauseRestart
	default:
	}
	for _, t := range ended.tables {
		r.store.RecordStop(t.name, at, cause)
	}
}
