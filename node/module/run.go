//go:build linux

package module

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/internal/module/modscope"
	"trivet/node/module/deploy"
	"trivet/node/module/ebpf"
	"trivet/node/module/instance"
	"trivet/node/module/question"
	"trivet/node/module/worker"
	"trivet/node/observe/peernames"
	"trivet/node/observe/pods"
	"trivet/node/observe/sink"
	"trivet/node/observe/store"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/rowset"
)

// A runner starts workers and connects them to their outputs.
type runner struct {
	workers *worker.Host
	pods    *pods.Resolver
	peers   *peernames.Resolver
	router  *sink.Router
	store   *store.Store
	// exiting is closed when the process begins to shut down.
	exiting <-chan struct{}
}

// An output says whose rows a run produces, and where they go.
type output struct {
	scope pods.Scope
	// scopeCause, if set, explains to later readers why the rows of other pods are missing.
	scopeCause store.Cause
	open       func(sink.Schema) sink.Table
	history    interface {
		RecordStart(table string)
		RecordGap(table string, gap store.Gap)
		RecordStop(table string, at time.Time, cause store.Cause)
	}
}

// toStore returns the output of a deployed module.
func (r *runner) toStore(scope *modulev1.Scope) output {
	out := output{open: r.router.Open, history: r.store}
	if scope != nil {
		out.scope = func(namespace, workload string) bool { return modscope.Includes(scope, namespace, workload) }
		out.scopeCause = store.ScopeCause(modscope.Describe(scope))
	}
	return out
}

// A run is a worker that counts as done only when its sinks have been closed.
type run struct {
	*worker.Worker
	output
	filter    *pods.Filter // may be nil
	tables    []*table
	usage     usageTable
	manifest  *modbundle.Manifest
	done      chan struct{}
	stoppedAt atomic.Pointer[time.Time] // set by Stop
}

func (r *run) Done() <-chan struct{} { return r.done }

// Counters does not count omitted rows.
func (r *run) Counters() instance.Counters {
	c := r.Worker.Counters()
	for _, t := range r.tables {
		c.Rows -= min(t.lookup.Omitted(), c.Rows)
		if r.scope != nil {
			// Otherwise a rollout would take other pods' events for ones that give no row.
			n := min(t.lookup.Omitted(), c.Processed)
			c.Processed, c.Filtered = c.Processed-n, c.Filtered+n
		}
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

// Rescope makes the programs skip the processes that are now outside the scope.
func (r *run) Rescope() {
	r.Skip(func() map[ebpf.Subject]bool {
		subjects := make(map[ebpf.Subject]bool)
		r.filter.ListExcluded(func(cgroup uint64, pid uint32) { subjects[ebpf.Subject{Cgroup: cgroup, PID: pid}] = true })
		return subjects
	})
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

func (r *runner) openTable(m *modbundle.Manifest, out output) (*table, error) {
	lookup, err := r.pods.Open(m, out.scope)
	if err != nil {
		return nil, err
	}
	columns := m.Schema().WithPodNames()
	sinks := out.open(sink.Schema{Module: m.Name, Columns: columns.WithPeerNames(), Metrics: m.Metrics})
	return &table{name: m.Name, sinks: sinks, lookup: lookup, peers: r.peers.Open(columns)}, nil
}

func (t *table) append(rows rowset.Block) {
	if own := t.lookup.Annotate(rows); own.Len > 0 {
		t.sinks.Append(t.peers.Annotate(own))
	}
}

func (r *run) release() {
	r.filter.Close()
	for _, t := range r.tables {
		t.lookup.Close()
		t.sinks.Close()
	}
}

// openFilter returns the filter of a module, or nil, and the form that a worker takes. The caller must close the filter.
// It fails if the module cannot be limited as it must be.
func (r *runner) openFilter(b *modbundle.Bundle, scope pods.Scope) (*pods.Filter, worker.Filter, error) {
	if scope != nil && b.Manifest.Privileged {
		return nil, worker.Filter{}, errs.Errorf(codes.FailedPrecondition,
			"the module cannot be limited to workloads, because it is privileged, and its changes would affect all of them")
	}
	f, err := r.pods.OpenFilter(scope)
	if err != nil || f == nil {
		return nil, worker.Filter{}, err
	}
	for _, m := range b.Manifest.Split() {
		lookup, err := r.pods.Open(m, scope)
		if err != nil {
			f.Close()
			return nil, worker.Filter{}, err
		}
		lookup.Close()
	}
	return f, worker.Filter{Includes: f.Includes, Strict: f.IsStrict(), Scoped: scope != nil}, nil
}

// check is [deploy.Config.Check].
func (r *runner) check(ctx context.Context, b *modbundle.Bundle, scope *modulev1.Scope) error {
	f, filter, err := r.openFilter(b, r.toStore(scope).scope)
	if err != nil {
		return err
	}
	defer f.Close()
	return r.workers.Check(ctx, b, filter)
}

// prepare is [deploy.Config.Prepare].
func (r *runner) prepare(ctx context.Context, b *modbundle.Bundle, scope *modulev1.Scope) error {
	// Without any lookup, the resolver would stop following processes, and then take long to start again.
	lookup, err := r.pods.Open(b.Manifest.Split()[0], nil)
	if err != nil {
		return err
	}
	context.AfterFunc(ctx, lookup.Close)
	f, filter, err := r.openFilter(b, r.toStore(scope).scope)
	if err != nil {
		return err
	}
	defer f.Close()
	return r.workers.Prepare(ctx, b, filter)
}

// startDeployed is a [deploy.StartFunc].
func (r *runner) startDeployed(ctx context.Context, b *modbundle.Bundle, scope *modulev1.Scope) (deploy.Running, error) {
	return r.start(ctx, b, r.toStore(scope))
}

// startAsked is [question.Config.Start].
func (r *runner) startAsked(ctx context.Context, b *modbundle.Bundle, shared *question.Run) (question.Running, error) {
	return r.start(ctx, b, output{scope: shared.Includes, open: shared.Open, history: shared})
}

func (r *runner) start(ctx context.Context, b *modbundle.Bundle, out output) (question.Running, error) {
	f, filter, err := r.openFilter(b, out.scope)
	if err != nil {
		return nil, err
	}
	current := &run{output: out, filter: f, manifest: b.Manifest, done: make(chan struct{})}
	var sinks []func(rowset.Block)
	for _, m := range b.Manifest.Split() {
		t, err := r.openTable(m, out)
		if err != nil {
			current.release()
			return nil, err
		}
		current.tables, sinks = append(current.tables, t), append(sinks, t.append)
	}
	filter.Routes = current.tables[0].lookup.FindRoutes
	current.Worker, err = r.workers.Start(ctx, b, filter, sinks...)
	if err != nil {
		current.release()
		return nil, err
	}
	began := time.Now()
	current.Rescope()
	for _, t := range current.tables {
		out.history.RecordStart(t.name)
	}
	var wg sync.WaitGroup
	if b.Manifest.Decoder == modbundle.RequestsDecoder {
		r.startUsage(&wg, current, b.Manifest)
	}
	go func() {
		defer close(current.done)
		defer wg.Wait()
		defer current.release()
		current.monitor(ctx, began)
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
	sinks := w.open(sink.Schema{Module: name, Columns: columns})
	w.history.RecordStart(name)
	wg.Go(func() {
		defer sinks.Close()
		r.pods.RecordUsage(w.Worker.Done(), w.scope, columns, func(rows rowset.Block, err error) {
			sinks.Append(rows)
			w.usage.rows.Add(uint64(rows.Len))
			w.usage.err.Store(&err)
		})
		r.recordStop(w, name)
	})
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
	ended.history.RecordStop(table, at, cause)
}
