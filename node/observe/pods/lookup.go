//go:build linux

package pods

import (
	"fmt"
	"math"
	"sync/atomic"
	"time"

	"trivet/internal/module/modbundle"
	"trivet/node/observe/pods/tasks"
	"trivet/rowset"
)

// readLag is the longest expected time from an event until a worker reads it. The time
// of a row may be either.
const readLag = 5 * time.Second

// A Lookup annotates the rows of one module. Only Warnings may be called concurrently.
type Lookup struct {
	resolver *Resolver
	columns  rowset.Columns
	// pid, cgroup and network are column positions, or -1. network is set only without pid and cgroup.
	pid, cgroup, network int
	networks             networks
	lag                  time.Duration
	// watcher is nil if there is nothing to look up, after Close, or if err is set.
	watcher atomic.Pointer[watcher]
	err     error
	gaps    [gapKinds]atomic.Uint64
	data    []byte
}

// Open returns a Lookup for the rows of a module. Call it before the module starts, and
// close the result. Failures appear in [Lookup.Warnings].
func (r *Resolver) Open(m *modbundle.Manifest) *Lookup {
	if m.Poll != nil {
		return r.open(m.Schema(), readLag+m.Poll.Interval())
	}
	return r.open(m.Schema(), readLag)
}

func (r *Resolver) open(columns rowset.Columns, lag time.Duration) *Lookup {
	l := &Lookup{
		resolver: r, columns: columns.WithPodNames(), lag: lag,
		pid: columns.IndexRole(rowset.RolePID), cgroup: columns.IndexRole(rowset.RoleCgroup), network: -1,
	}
	if i := columns.Index(NetworkColumn); l.pid < 0 && l.cgroup < 0 && i >= 0 && columns[i].Type == rowset.Uint {
		l.network = i
	}
	named := max(l.pid, l.cgroup, l.network) >= 0 && (r.cfg.Containerd != nil || r.cfg.WorkloadsFile != "")
	// Stacks are resolved through /proc, which has other PIDs than a nested node's rows.
	translated := r.nested && columns.IndexRole(rowset.RoleUserStack) >= 0
	if named || translated {
		w, err := r.acquireWatcher()
		l.watcher.Store(w)
		l.err = err
	}
	return l
}

// Annotate returns the valid block b with four more columns. The next call overwrites
// the result. Annotate may wait a few seconds for the names of a new container.
func (l *Lookup) Annotate(b rowset.Block) rowset.Block {
	var gaps [gapKinds]int
	if w := l.watcher.Load(); w != nil {
		gaps = l.appendNames(w, b)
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
	return rowset.Block{Columns: l.columns, Len: b.Len, Data: l.data}
}

// appendNames fills l.data and counts the rows by gap.
func (l *Lookup) appendNames(w *watcher, b rowset.Block) (gaps [gapKinds]int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.drainLocked()
	// In this order, a delay between the two readings makes no row seem older than it is.
	wall, now := time.Duration(time.Now().UnixNano()), tasks.Now()
	data := l.data[:0]
	for row, raw := range b.Select(0, l.pid, l.cgroup, l.network) {
		at := now
		if row[0].Valid {
			at = min(now, time.Duration(row[0].Number)-wall+now)
		}
		cgroup, tid := l.readIDs(row)
		if l.network >= 0 {
			tid = l.networks.find(w.index, row[l.network].Number, now)
		}
		o := w.index.find(cgroup, tid, period{at - l.lag, at})
		for o.gap != gapNone && w.awaitLocked(o) {
			o = w.index.find(cgroup, tid, period{at - l.lag, at})
		}
		if l.network >= 0 && tid == 0 {
			o = unknown
		}
		values := o.values
		if l.network >= 0 {
			names := o.names
			names.Container = "" // all containers of a pod share its network
			values = encodeNames(names)
		}
		gaps[o.gap]++
		data = append(append(data, raw...), values...)
	}
	l.data = data
	return gaps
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

// Warnings describes the current problems and counts the rows that lack names.
func (l *Lookup) Warnings() (warnings []string) {
	report := func(subject string, err error) {
		if err != nil {
			warnings = append(warnings, fmt.Sprintf("cannot look up %s: %v", subject, err))
		}
	}
	report("pods", l.err)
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
		if l.pid < 0 && l.network < 0 && w.index.lacksUnified() {
			warnings = append(warnings, "some pods are not named: they have no cgroup v2 of their own, and the module has no pid column")
		}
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
