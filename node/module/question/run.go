//go:build linux

package question

import (
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/module/modscope"
	"trivet/node/module/instance"
	"trivet/node/observe/sink"
	"trivet/node/observe/store"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/rowset"
)

// A Run is the worker that some questions share, across its restarts. It is safe for concurrent use.
type Run struct {
	stop func() // belongs to the Board
	// scopes has those of the members.
	scopes atomic.Pointer[[]*modulev1.Scope]

	// rescoping orders the changes of the members and of the worker. It is taken before mu.
	rescoping sync.Mutex

	mu      sync.Mutex
	members []*Question
	tables  map[*table]bool // the open ones
	opened  map[string]bool // the names of all so far
	running Running         // the latest worker, or nil
	err     error           // the latest result of the actor
	gaps    []store.Gap     // the latest of each kind
}

func newRun() *Run {
	r := &Run{tables: make(map[*table]bool), opened: make(map[string]bool)}
	r.scopes.Store(new([]*modulev1.Scope))
	return r
}

// Includes is the scope of the run, as a [trivet/node/observe/pods.Scope].
func (r *Run) Includes(namespace, workload string) bool {
	return slices.ContainsFunc(*r.scopes.Load(), func(s *modulev1.Scope) bool { return modscope.Includes(s, namespace, workload) })
}

// setMembers widens the scope before a new member counts as running, so that it misses no event from then on.
func (r *Run) setMembers(members []*Question) {
	r.rescoping.Lock()
	defer r.rescoping.Unlock()
	var scopes []*modulev1.Scope
	for _, q := range members {
		scopes = append(scopes, q.spec.Load().GetScope())
	}
	old := *r.scopes.Swap(&scopes)
	isNew := func(s *modulev1.Scope) bool { return !slices.Contains(old, s) }
	// Only setRunning changes r.running.
	if r.running != nil && slices.ContainsFunc(scopes, isNew) {
		r.running.Rescope()
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.members = members
	for t := range r.tables {
		t.followMembersLocked()
	}
	for _, q := range members {
		if q.run.Swap(r) != r {
			q.changed.Broadcast()
		}
	}
}

func (r *Run) setRunning(running Running) {
	r.rescoping.Lock()
	defer r.rescoping.Unlock()
	running.Rescope() // the members may have changed since its start
	r.mu.Lock()
	defer r.mu.Unlock()
	r.running = running
}

// report is [trivet/node/module/deploy.Job.Report].
func (r *Run) report(err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.err = err
	for _, q := range r.members {
		q.changed.Broadcast()
	}
}

// failure returns the error of a worker that will not start again. Its actor restarts one that has crashed.
func (r *Run) failure() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.running != nil && errs.Code(r.err) == codes.Aborted && errs.Code(r.running.Err()) == codes.Aborted {
		return nil
	}
	return r.err
}

// endCulprits ends the members to which a failure is due. If the worker has exceeded its budget,
// those are the busiest, and the others get a new worker.
func (r *Run) endCulprits(err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	var most uint64
	if r.running != nil && errs.Reason(r.running.Err()) == instance.ReasonBudget {
		for _, q := range r.members {
			most = max(most, q.rows.Load())
		}
		err = errs.From(err).WithHint("select fewer pods, or fewer events with --param")
	}
	for _, q := range r.members {
		if q.rows.Swap(0) >= most/2 {
			q.fail(err)
		}
	}
}

// Open is like [sink.Router.Open]. Each member gets the rows of its scope.
func (r *Run) Open(schema sink.Schema) sink.Table {
	r.mu.Lock()
	defer r.mu.Unlock()
	t := &table{run: r, schema: schema, outputs: make(map[*Question]sink.Table)}
	r.tables[t], r.opened[schema.Module] = true, true
	t.followMembersLocked()
	return t
}

// RecordGap is like [store.Store.RecordGap], but keeps only the latest gap of each kind, for all tables.
func (r *Run) RecordGap(_ string, gap store.Gap) {
	const maxGaps, mergeDistance = 256, 2 * time.Second
	r.mu.Lock()
	defer r.mu.Unlock()
	i := slices.IndexFunc(r.gaps, func(g store.Gap) bool {
		return g.Cause == gap.Cause && g.Scoped == gap.Scoped && g.Namespace == gap.Namespace && g.Workload == gap.Workload
	})
	if i >= 0 {
		if gap.From.Sub(r.gaps[i].To) <= mergeDistance {
			gap.From = r.gaps[i].From
		}
		r.gaps = slices.Delete(r.gaps, i, i+1)
	}
	r.gaps = append(r.gaps[max(0, len(r.gaps)+1-maxGaps):], gap)
}

// RecordStart does nothing. A reader learns of starts from the state.
func (*Run) RecordStart(string) {}

// RecordStop does nothing, like RecordStart.
func (*Run) RecordStop(string, time.Time, store.Cause) {}

// A table divides the rows of a worker's table among the members. Run.mu guards it.
type table struct {
	run     *Run
	schema  sink.Schema
	outputs map[*Question]sink.Table
	data    []byte
}

func (t *table) followMembersLocked() {
	maps.DeleteFunc(t.outputs, func(q *Question, output sink.Table) bool {
		hasLeft := !slices.Contains(t.run.members, q)
		if hasLeft {
			output.Close()
		}
		return hasLeft
	})
	for _, q := range t.run.members {
		if t.outputs[q] == nil {
			t.outputs[q] = q.Router.Open(t.schema)
		}
	}
}

// Append implements [sink.Table].
func (t *table) Append(b rowset.Block) {
	// A block has long stretches of one pod's rows.
	type stretch struct {
		namespace, workload string
		rows, start, end    int
	}
	var stretches []stretch
	end, namespaceAt, workloadAt := 0, b.Columns.Index(rowset.ColumnNamespace), b.Columns.Index(rowset.ColumnWorkload)
	for row, raw := range b.Select(namespaceAt, workloadAt) {
		namespace, workload := row[namespaceAt].Bytes, row[workloadAt].Bytes
		if n := len(stretches); n == 0 || stretches[n-1].namespace != string(namespace) || stretches[n-1].workload != string(workload) {
			stretches = append(stretches, stretch{namespace: string(namespace), workload: string(workload), start: end})
		}
		last := &stretches[len(stretches)-1]
		end += len(raw)
		last.rows, last.end = last.rows+1, end
	}
	t.run.mu.Lock()
	defer t.run.mu.Unlock()
	for q, output := range t.outputs {
		own, scope := rowset.Block{Columns: b.Columns, Data: t.data[:0]}, q.spec.Load().GetScope()
		for _, s := range stretches {
			if modscope.Includes(scope, s.namespace, s.workload) {
				own.Data, own.Len = append(own.Data, b.Data[s.start:s.end]...), own.Len+s.rows
			}
		}
		output.Append(own)
		q.rows.Add(uint64(own.Len))
		t.data = own.Data
	}
}

// Close implements [sink.Table].
func (t *table) Close() {
	t.run.mu.Lock()
	defer t.run.mu.Unlock()
	for _, output := range t.outputs {
		output.Close()
	}
	delete(t.run.tables, t)
}
