//go:build linux

package module

import (
	"context"
	"fmt"
	"slices"
	"sync"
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
	usage     usageTable
	caveats   []string
	done      chan struct{}
	stoppedAt atomic.Pointer[time.Time] // set by Stop
}

func (r *run) Done() <-chan struct{} { return r.done }

// Counters does not count foreign rows.
func (r *run) Counters() instance.Counters {
	c := r.Worker.Counters()
	for _, t := range r.tables {
		c.Rows -= min(t.foreign.Load(), c.Rows)
	}
	c.Rows += r.usage.rows.Load()
	return c
}

func (r *run) Warnings() []string {
	warnings := slices.Concat(r.caveats, r.Worker.Warnings())
	for _, t := range r.tables {
		for _, message := range slices.Concat(t.lookup.Warnings(), t.peers.Warnings()) {
			if !slices.Contains(warnings, message) {
				warnings = append(warnings, message)
			}
		}
	}
	if err := r.usage.err.Load(); err != nil && *err != nil {
		warnings = append(warnings, fmt.Sprint("cannot read the CPU and memory use of some pods: ", *err))
	}
	return warnings
}

func (r *run) Stop() error {
	r.stoppedAt.CompareAndSwap(nil, new(time.Now()))
	err := r.Worker.Stop()
	<-r.done
	return err
}

// A table adds names to the node's own rows of one output and passes them to the sinks.
type table struct {
	name   string
	sinks  sink.Table
	lookup *pods.Lookup
	peers  *peernames.Lookup
	// foreign counts the other rows.
	foreign atomic.Uint64
}

func (r *runner) openTable(m *modbundle.Manifest) (*table, error) {
	lookup, err := r.pods.Open(m)
	if err != nil {
		return nil, err
	}
	columns := m.Schema().WithPodNames()
	sinks := r.router.Open(sink.Schema{Module: m.Name, Columns: columns.WithPeerNames(), Metrics: m.Metrics})
	return &table{name: m.Name, sinks: sinks, lookup: lookup, peers: r.peers.Open(columns)}, nil
}

func (t *table) append(rows rowset.Block) {
	own := t.lookup.Annotate(rows)
	t.foreign.Add(uint64(rows.Len - own.Len))
	if own.Len > 0 {
		t.sinks.Append(t.peers.Annotate(own))
	}
}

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
		t, err := r.openTable(m)
		if err != nil {
			current.closeTables()
			return nil, err
		}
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
	var wg sync.WaitGroup
	if b.Manifest.Decoder == modbundle.RequestsDecoder {
		r.startUsage(&wg, current, b.Manifest)
	}
	go func() {
		defer close(current.done)
		defer wg.Wait()
		defer current.closeTables()
		r.recordLosses(current, began)
		for _, t := range current.tables {
			r.recordStop(current, t.name)
		}
	}()
	return current, nil
}

// usageTable is the state of the table requests_pods. Its rows come from this process, because
// a worker cannot open files.
type usageTable struct {
	rows atomic.Uint64
	err  atomic.Pointer[error] // of the latest reading
}

// startUsage records the table requests_pods until the worker exits.
func (r *runner) startUsage(wg *sync.WaitGroup, w *run, m *modbundle.Manifest) {
	name, columns := m.Name+"_"+pods.UsageTable, pods.UsageColumns(m.Observable)
	sinks := r.router.Open(sink.Schema{Module: name, Columns: columns})
	r.store.RecordStart(name)
	wg.Go(func() {
		defer sinks.Close()
		r.pods.RecordUsage(w.Worker.Done(), columns, func(rows rowset.Block, err error) {
			sinks.Append(rows)
			w.usage.rows.Add(uint64(rows.Len))
			w.usage.err.Store(&err)
		})
		r.recordStop(w, name)
	})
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

func (r *runner) recordStop(ended *run, table string) {
	at, cause := time.Now(), store.CauseFailed
	if requested := ended.stoppedAt.Load(); requested != nil {
		at, cause = *requested, store.CauseStopped
	}
	select {
	case <-r.exiting:
		cause = store.CauseRestart
	default:
	}
	r.store.RecordStop(table, at, cause)
}
