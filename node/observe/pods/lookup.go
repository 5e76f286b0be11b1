//go:build linux

package pods

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/node/observe/pods/tasks"
	"trivet/rowset"
)

// readLag is the longest expected time from an event until a worker reads it. The time
// of a row may be either.
const readLag = 5 * time.Second

// A Lookup annotates the rows of one module. Calls of Annotate must not overlap.
type Lookup struct {
	resolver *Resolver
	scope    Scope
	columns  rowset.Columns
	// pid, cgroup and network are column positions, or -1.
	pid, cgroup, network int
	networks             networks
	lag                  time.Duration
	// unfiltered is set if the rows may tell of foreign processes, but not of which.
	unfiltered bool
	// watcher is nil if there is nothing to look up, after Close, or if err is set.
	watcher atomic.Pointer[watcher]
	err     error
	gaps    [gapKinds]atomic.Uint64
	// foreign and excluded count the omitted rows: those of other nodes, and the others outside the scope.
	foreign, excluded atomic.Uint64
	data              []byte
}

// Open returns a Lookup for the rows of a module. Call it before the module starts, and
// close the result. It fails if the rows to omit could not be told from the others. Other
// failures appear in [Lookup.Warnings].
func (r *Resolver) Open(m *modbundle.Manifest, scope Scope) (*Lookup, error) {
	lag := readLag
	if m.Poll != nil {
		lag += m.Poll.Interval()
	}
	l := r.open(m.Schema(), lag)
	l.scope = scope
	switch isAnonymous := max(l.pid, l.cgroup, l.network) < 0; {
	case l.err != nil && (r.sharesKernel() || scope != nil):
		return nil, errUntracked(l.err)
	case l.unfiltered && r.cfg.WorkloadsOnly, isAnonymous && scope != nil:
		return nil, errs.Errorf(codes.FailedPrecondition,
			"the table %s cannot be limited to workloads, because its rows name no process", m.Name).
			WithHint("add a pid, cgroup or %s column, or let the module record the whole machine", NetworkColumn)
	}
	return l, nil
}

func errUntracked(cause error) error {
	return fmt.Errorf("tell the node's processes from others on its kernel: %w", cause)
}

func (r *Resolver) open(columns rowset.Columns, lag time.Duration) *Lookup {
	l := &Lookup{
		resolver: r, columns: columns.WithPodNames(), lag: lag,
		pid: columns.IndexRole(rowset.RolePID), cgroup: columns.IndexRole(rowset.RoleCgroup), network: -1,
	}
	if i := columns.Index(NetworkColumn); i >= 0 && columns[i].Type == rowset.Uint {
		l.network = i
	}
	switch {
	case max(l.pid, l.cgroup, l.network) < 0:
		// Numbers alone, as in a histogram, tell nothing of a foreign program.
		l.unfiltered = r.sharesKernel() && slices.ContainsFunc(columns, func(c rowset.Column) bool { return !c.Type.Numeric() })
	case r.sharesKernel() || r.cfg.Containerd != nil || r.cfg.WorkloadsFile != "":
		w, err := r.acquireWatcher()
		l.watcher.Store(w)
		l.err = err
	}
	return l
}

// Annotate returns the valid block b with four more columns, and without the rows that are foreign or
// outside the scope. The next call overwrites the result. Annotate may wait a few seconds for the names of a new container.
func (l *Lookup) Annotate(b rowset.Block) rowset.Block {
	var gaps [gapKinds]int
	kept, excluded := b.Len, 0
	if w := l.watcher.Load(); w != nil {
		kept, excluded, gaps = l.appendNames(w, b)
	} else if l.scope != nil {
		kept, excluded, l.data = 0, b.Len, l.data[:0] // the node knows no pods
	} else {
		l.data = l.data[:0]
		for _, raw := range b.Select() {
			l.data = append(append(l.data, raw...), host.values...)
		}
		if l.err != nil {
			gaps[gapContainer] = b.Len
		}
	}
	for g := gapContainer; g < gapKinds; g++ {
		l.gaps[g].Add(uint64(gaps[g]))
		l.resolver.metrics.unattributed[g].Add(float64(gaps[g]))
	}
	l.foreign.Add(uint64(b.Len - kept - excluded))
	l.excluded.Add(uint64(excluded))
	return rowset.Block{Columns: l.columns, Len: kept, Data: l.data}
}

// appendNames fills l.data with the node's own rows in the scope. It counts those, the ones outside
// the scope, and all rows by gap.
func (l *Lookup) appendNames(w *watcher, b rowset.Block) (kept, excluded int, gaps [gapKinds]int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.drainLocked()
	// In this order, a delay between the two readings makes no row seem older than it is.
	wall, now := time.Duration(time.Now().UnixNano()), tasks.Now()
	ownGroups := sync.OnceValue(func() map[*group]bool { return w.index.listGroups(w.cfg.owns, now) })
	data := l.data[:0]
	for row, raw := range b.Select(0, l.pid, l.cgroup, l.network) {
		at := now
		if row[0].Valid {
			at = min(now, time.Duration(row[0].Number)-wall+now)
		}
		cgroup, tid := l.readIDs(row)
		byNetwork := l.network >= 0 && cgroup == 0 && tid == 0
		if byNetwork {
			tid = l.networks.find(w.index, row[l.network].Number, now)
		}
		o := w.awaitOwnerLocked(cgroup, tid, period{at - l.lag, at})
		gaps[o.gap]++
		own := w.cfg.owns(o)
		// Outside containers, only its processes tell whose a cgroup is.
		if g := w.index.cgroups.byID[cgroup]; l.resolver.sharesKernel() && tid == 0 && g != nil && o.instance == "" {
			own = ownGroups()[g]
		}
		if !own {
			continue
		}
		if !l.scope.includes(o) {
			excluded++
			continue
		}
		values := o.values
		if byNetwork {
			names := o.names
			names.Container = "" // all containers of a pod share its network
			values = encodeNames(names)
		}
		kept++
		data = append(append(data, raw...), values...)
	}
	l.data = data
	return kept, excluded, gaps
}

// awaitOwnerLocked is like index.find, but waits for the names of a new container.
func (w *watcher) awaitOwnerLocked(cgroup uint64, tid uint32, when period) *owner {
	o := w.index.find(cgroup, tid, when)
	for o.gap != gapNone && w.awaitLocked(o) {
		o = w.index.find(cgroup, tid, when)
	}
	return o
}

// An Origin describes the rows that a process would have now.
type Origin struct {
	Namespace, Workload string
	// Unknown is set if the process may be in any container. Foreign is set if Annotate omits its rows.
	Unknown, Foreign, Running bool
}

// Find describes a recent process. cgroup may be 0. Like Annotate, it may wait.
func (l *Lookup) Find(cgroup uint64, pid uint32) Origin {
	w := l.watcher.Load()
	if w == nil {
		return Origin{Unknown: l.err != nil}
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.drainLocked()
	now := tasks.Now()
	o, t := w.awaitOwnerLocked(cgroup, pid, period{now - l.lag, now}), w.index.tasks[pid]
	return Origin{
		Namespace: o.names.Namespace,
		Workload:  o.names.Workload,
		Unknown:   o.gap == gapContainer,
		Foreign:   !w.cfg.owns(o),
		Running:   t != nil && t.end == 0,
	}
}

// FindRoutes returns the templates that the pod of a recent process declares, separated by spaces. Unlike
// Annotate, it is safe for concurrent use. It may wait too.
func (l *Lookup) FindRoutes(cgroup uint64, pid uint32) string {
	w := l.watcher.Load()
	if w == nil {
		return ""
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.drainLocked()
	now := tasks.Now()
	o := w.awaitOwnerLocked(cgroup, pid, period{now - l.lag, now})
	return cmp.Or(o.routes, w.fileRoutes[podKey{o.names.Namespace, o.names.Pod, o.podUID}])
}

func (l *Lookup) readIDs(row []rowset.Value) (cgroup uint64, tid uint32) {
	if l.cgroup >= 0 {
		cgroup = row[l.cgroup].Number
	}
	if l.pid >= 0 {
		id := row[l.pid].Number
		if id > math.MaxUint32 { // the whole result of bpf_get_current_pid_tgid, or negative
			id >>= 32
		}
		tid = uint32(max(int32(id), 0))
	}
	return cgroup, tid
}

// Unnamed returns the number of rows so far that lack names which they may have.
func (l *Lookup) Unnamed() uint64 { return l.gaps[gapContainer].Load() + l.gaps[gapWorkload].Load() }

// Omitted returns the number of rows that Annotate has omitted so far.
func (l *Lookup) Omitted() uint64 { return l.foreign.Load() + l.excluded.Load() }

// Problems describes why new rows may lack names.
func (l *Lookup) Problems() (warnings []string) {
	report := func(subject string, err error) {
		if err != nil {
			warnings = append(warnings, fmt.Sprintf("cannot look up %s: %v", subject, err))
		}
	}
	report("pods", l.err)
	if l.unfiltered {
		warnings = append(warnings, "the rows cover the whole machine; add a pid or cgroup column to record only the node's processes")
	}
	if w := l.watcher.Load(); w != nil {
		w.mu.Lock()
		defer w.mu.Unlock()
		report("processes", w.trackerErr)
		report("new containers in containerd", w.runtime.check())
		report("Docker containers", w.dockerErr)
		report("static workloads", w.fileErr)
		if w.cfg.ListOwners != nil {
			report("the workloads of new pods on the servers", w.manager.check())
		}
		if l.pid < 0 && l.cgroup >= 0 && w.index.lacksUnified() {
			warnings = append(warnings, "some pods are not named: they have no cgroup v2 of their own, and the module has no pid column")
		}
	}
	return warnings
}

// Warnings returns the Problems, and counts the rows that are omitted or lack names.
func (l *Lookup) Warnings() []string {
	warnings := l.Problems()
	if n := l.foreign.Load(); n > 0 && l.pid < 0 {
		warnings = append(warnings,
			fmt.Sprintf("rows discarded because they are not known to be this node's: %d; a column of type trivet_pid would tell", n))
	} else if n > 0 {
		warnings = append(warnings,
			fmt.Sprintf("rows discarded because this node shares its kernel, and they are of other processes than its own: %d", n))
	}
	if n := l.gaps[gapContainer].Load(); n > 0 {
		warnings = append(warnings, fmt.Sprintf("rows whose container is unknown: %d", n))
	}
	if n := l.gaps[gapWorkload].Load(); n > 0 && l.resolver.cfg.ListOwners == nil {
		warnings = append(warnings, "Kubernetes pods have no workload name in a local run; deploy the module to get it")
	} else if n > 0 {
		warnings = append(warnings, fmt.Sprintf("rows whose workload is unknown: %d", n))
	}
	return warnings
}

// Close releases the Lookup. It is idempotent.
func (l *Lookup) Close() {
	if l.watcher.Swap(nil) != nil {
		l.resolver.releaseWatcher()
	}
}
