//go:build linux

package module

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/actor"
	"trivet/internal/module/modbundle"
	"trivet/node/module/deploy"
	"trivet/node/module/ebpf"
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
	manifest  *modbundle.Manifest
	done      chan struct{}
	stoppedAt atomic.Pointer[time.Time] // set by Stop

	releaseFilter func()
}

func (r *run) Done() <-chan struct{} { return r.done }

// Counters does not count foreign rows.
func (r *run) Counters() instance.Counters {
	c := r.Worker.Counters()
	for _, t := range r.tables {
		c.Rows -= min(t.lookup.Foreign(), c.Rows)
	}
	c.Rows += r.usage.rows.Load()
	return c
}

// Warnings describes the module's health, including its past.
func (r *run) Warnings() []string {
	return r.addWarnings(slices.Concat(r.manifest.Caveats, r.Worker.Warnings()), (*pods.Lookup).Warnings)
}

// Limitations returns the warnings that may concern any answer, because no gap says whom they
// affect and when. A decoder reports all that it misses in gaps or rows.
func (r *run) Limitations() []string {
	if r.manifest.Decoder != "" {
		return r.addWarnings(nil, func(*pods.Lookup) []string { return nil })
	}
	return r.addWarnings(slices.Concat(r.manifest.Caveats, r.Worker.Warnings()), (*pods.Lookup).Problems)
}

func (r *run) addWarnings(warnings []string, ofPods func(*pods.Lookup) []string) []string {
	for _, t := range r.tables {
		for _, message := range slices.Concat(ofPods(t.lookup), t.peers.Warnings()) {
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
	if own := t.lookup.Annotate(rows); own.Len > 0 {
		t.sinks.Append(t.peers.Annotate(own))
	}
}

func (r *run) release() {
	r.releaseFilter()
	for _, t := range r.tables {
		t.lookup.Close()
		t.sinks.Close()
	}
}

// openFilter returns the filter of a worker, which lasts until release is called. It also fails if a table
// of the module cannot be filtered.
func (r *runner) openFilter(b *modbundle.Bundle) (_ worker.Filter, release func(), _ error) {
	f, err := r.pods.OpenFilter()
	if err != nil || f == nil {
		return worker.Filter{}, func() {}, err
	}
	for _, m := range b.Manifest.Split() {
		lookup, err := r.pods.Open(m)
		if err != nil {
			f.Close()
			return worker.Filter{}, nil, err
		}
		lookup.Close()
	}
	return worker.Filter{Includes: f.Includes, Strict: f.IsStrict()}, f.Close, nil
}

// check is [deploy.Config.Check].
func (r *runner) check(ctx context.Context, b *modbundle.Bundle) error {
	filter, release, err := r.openFilter(b)
	if err != nil {
		return err
	}
	defer release()
	return r.workers.Check(ctx, b, filter)
}

// prepare is [deploy.Config.Prepare].
func (r *runner) prepare(ctx context.Context, b *modbundle.Bundle) error {
	// Without any lookup, the resolver would stop following processes, and then take long to start again.
	lookup, err := r.pods.Open(b.Manifest.Split()[0])
	if err != nil {
		return err
	}
	context.AfterFunc(ctx, lookup.Close)
	filter, release, err := r.openFilter(b)
	if err != nil {
		return err
	}
	defer release()
	return r.workers.Prepare(ctx, b, filter)
}

// start is a [deploy.StartFunc].
func (r *runner) start(ctx context.Context, b *modbundle.Bundle) (_ deploy.Running, err error) {
	filter, release, err := r.openFilter(b)
	if err != nil {
		return nil, err
	}
	current := &run{manifest: b.Manifest, releaseFilter: release, done: make(chan struct{})}
	var sinks []func(rowset.Block)
	for _, m := range b.Manifest.Split() {
		t, err := r.openTable(m)
		if err != nil {
			current.release()
			return nil, err
		}
		current.tables, sinks = append(current.tables, t), append(sinks, t.append)
	}
	current.Worker, err = r.workers.Start(ctx, b, filter, sinks...)
	if err != nil {
		current.release()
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
		defer current.release()
		r.recordLosses(ctx, current, began)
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
func (r *runner) recordLosses(ctx context.Context, w *run, since time.Time) {
	ticker := time.NewTicker(lossInterval)
	defer ticker.Stop()
	var before instance.Counters
	var unnamed uint64
	lookup := w.tables[0].lookup
	for exited := false; !exited; {
		select {
		case <-ticker.C:
		case <-w.Worker.Done():
			exited = true
		}
		_, end := actor.Step(ctx, "record losses")
		after := w.Counters()
		marks, complete := w.TakeMarks()
		now := time.Now()
		gaps := followMarks(marks, lookup.Find, w.SetForeign)
		// Complete marks leave out only the programs that the kernel skipped to prevent recursion.
		// The decoder finds those losses by the offsets of the connection, and reports them in rows.
		if after.Dropped > before.Dropped && !complete {
			gaps = append(gaps, store.Gap{Cause: store.CauseKernel})
		}
		if after.Failed > before.Failed {
			gaps = append(gaps, store.Gap{Cause: store.CauseConvert})
		}
		if n := lookup.Unnamed(); n > unnamed {
			unnamed = n
			if len(lookup.Problems()) > 0 {
				gaps = append(gaps, store.Gap{Cause: store.CauseUnnamed})
			}
		}
		r.recordGaps(w, gaps, since, now)
		before, since = after, now
		end()
	}
}

// recordGaps records gaps for the given period in all tables of w.
func (r *runner) recordGaps(w *run, gaps []store.Gap, from, to time.Time) {
	for _, t := range w.tables {
		for _, gap := range gaps {
			gap.From, gap.To = from, to
			r.store.RecordGap(t.name, gap)
		}
	}
}

// followMarks returns the gaps of the node's own processes, without their times. It makes the programs
// skip the foreign processes that have marks, whose events would only crowd out the others.
func followMarks(
	marks []ebpf.Mark, find func(cgroup uint64, pid uint32) pods.Origin, setForeign func(pid uint32, foreign bool),
) (gaps []store.Gap) {
	for _, mark := range marks {
		p := find(mark.Cgroup, mark.PID)
		setForeign(mark.PID, p.Foreign && p.Running && !p.Unknown)
		gap := store.Gap{Cause: store.CauseKernel, Scoped: !p.Unknown, Namespace: p.Namespace, Workload: p.Workload}
		switch mark.Kind {
		case ebpf.MarkSampled:
			gap.Cause = store.CauseSampled
		case ebpf.MarkForeign:
			// A MarkForeign on one of the node's own processes means that the programs went on skipping
			// it after it had become a workload, which is a loss too.
			gap.Cause = store.CauseJoined
		}
		if !p.Foreign && mark.Kind != ebpf.MarkBusy && !slices.Contains(gaps, gap) {
			gaps = append(gaps, gap)
		}
	}
	return gaps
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
