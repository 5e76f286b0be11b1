//go:build linux

package pods

import (
	"cmp"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/prometheus/procfs"

	"trivet/internal/sys/cgroup"
	"trivet/node/observe/pods/tasks"
	"trivet/node/workload/containerd"
	"trivet/rowset"
)

// usageInterval is the time between two rows of a container.
const usageInterval = 5 * time.Second

// UsageTable is the name of the table with the [UsageColumns], within the module requests.
const UsageTable = "pods"

// UsageColumns returns the columns of the rows of [Resolver.RecordUsage]. docs/guides/sql.md describes them.
func UsageColumns(observable bool) rowset.Columns {
	columns := rowset.Columns{
		{Name: rowset.ColumnTime, Type: rowset.Time},
		{Name: "duration", Type: rowset.Duration},
		{Name: "cpu", Type: rowset.Duration},
		{Name: "cpu_wait", Type: rowset.Duration},
		{Name: "periods", Type: rowset.Uint},
		{Name: "throttled_periods", Type: rowset.Uint},
		{Name: "cpu_limit", Type: rowset.Uint, Unit: "millicores"},
		{Name: "memory", Type: rowset.Uint, Unit: "bytes"},
		{Name: "memory_limit", Type: rowset.Uint, Unit: "bytes"},
		{Name: "oom_kills", Type: rowset.Uint},
		{Name: "disk", Type: rowset.Text},
		{Name: "disk_free", Type: rowset.Uint, Unit: "bytes"},
		{Name: "disk_size", Type: rowset.Uint, Unit: "bytes"},
		{Name: "disk_read_only", Type: rowset.Bool},
		{Name: "tcp_sockets", Type: rowset.Uint},
		{Name: "unaccepted", Type: rowset.Uint},
		{Name: "unread", Type: rowset.Uint, Unit: "bytes"},
		{Name: "stopped", Type: rowset.Bool},
	}
	for i := range columns {
		columns[i].Observable = observable
	}
	return columns.WithPodNames()
}

// A container is a running container. Times are on the clock of [tasks.Now].
type container struct {
	owner // a copy, which needs no lock
	// pids lists its processes, oldest first, and start belongs to the oldest. A process stays
	// listed until shortly after it is reaped. cgroup is the name of the runtime's cgroup.
	pids   []int
	start  time.Duration
	cgroup string

	meter cgroup.Meter
	usage cgroup.Usage
	read  time.Duration // the time of usage
	// disk and written are the results of [diskReader.findWorst].
	disk       *disk
	written    []int
	unaccepted uint64
}

// A containerKey stays the same when a container of the workloads file restarts, as its cgroup may.
type containerKey struct {
	instance string
	static   containerd.Names
}

// RecordUsage reads the cgroups of the containers in scope every five seconds until done is closed. It calls
// report with their rows, which may be none, and the reason why some are missing, or nil.
func (r *Resolver) RecordUsage(done <-chan struct{}, scope Scope, columns rowset.Columns, report func(rowset.Block, error)) {
	w, err := r.acquireWatcher()
	if err != nil {
		report(rowset.Block{}, err)
		return
	}
	defer r.releaseWatcher()
	ticker := time.NewTicker(usageInterval)
	defer ticker.Stop()
	recorder := usageRecorder{columns: columns, listed: tasks.Now()}
	for {
		containers, processes := w.listContainers()
		maps.DeleteFunc(containers, func(_ containerKey, c *container) bool { return !scope.includes(&c.owner) })
		report(recorder.read(containers, processes))
		select {
		case <-ticker.C:
		case <-done:
			return
		}
	}
}

// listContainers returns the running containers of pods, and the key of each process by its local ID.
func (w *watcher) listContainers() (map[containerKey]*container, map[int]containerKey) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.drainLocked()
	// Waiting releases the lock, so it cannot happen while the tasks are read.
	for _, o := range w.listRecentLocked(gapWorkload) {
		for waiting := true; waiting; {
			waiting = o.gap != gapNone && w.awaitLocked(o)
		}
	}
	return w.index.listContainers(tasks.Now())
}

func (x *index) listContainers(now time.Duration) (containers map[containerKey]*container, processes map[int]containerKey) {
	containers, processes = map[containerKey]*container{}, map[int]containerKey{}
	var running []*process
	for _, t := range x.tasks {
		if isLeader := t.start == t.process.start; isLeader && t.end == 0 && t.process.localPID != 0 {
			running = append(running, t.process)
		}
	}
	slices.SortFunc(running, func(a, b *process) int { return cmp.Compare(a.start, b.start) })
	for _, p := range running {
		o := p.findOwner(period{now, now})
		key := containerKey{instance: o.instance}
		if o == p.static {
			key.static = o.names
		}
		processes[int(p.localPID)] = key
		if o.names.Pod == "" || o.names.Container == "" { // a sandbox has no container name
			continue
		}
		if containers[key] == nil {
			containers[key] = &container{owner: *o, start: p.start}
		}
		c := containers[key]
		c.pids = append(c.pids, int(p.localPID))
		for g := p.group; g != nil && g.owner == o; g = g.parent {
			c.cgroup = g.Name
		}
	}
	return containers, processes
}

// A usageRecorder turns the totals of cgroups into rows for intervals.
type usageRecorder struct {
	columns rowset.Columns
	// previous has the containers that could be read at the time listed.
	previous map[containerKey]*container
	listed   time.Duration
	disks    diskReader
	queues   queueReader
}

// read returns the rows since the previous call. The error tells why a container has none.
func (r *usageRecorder) read(running map[containerKey]*container, processes map[int]containerKey) (rows rowset.Block, failure error) {
	rows.Columns = r.columns
	listed := tasks.Now()
	r.queues.advance()
	for key, c := range running {
		c.skipExited()
		c.unaccepted = r.queues.countUnaccepted(c.pids)
		last := r.previous[key]
		if key.instance != "" && c.start > r.listed {
			last = &container{start: c.start, read: c.start} // the runtime makes a cgroup for each start, whose totals begin at zero
		}
		err := c.findMeter(key, last, processes)
		if err == nil {
			delete(r.previous, key)
			if last != nil && last.start == c.start {
				c.written = last.written
			}
			c.disk, c.written = r.disks.findWorst(c.pids, key.instance == "", c.written)
		} else if !errors.Is(err, cgroup.ErrNotInContainer) {
			failure = err
		}
		if err != nil || !c.update(last, &rows) {
			delete(running, key)
			c.appendUnmetered(&rows)
		}
	}
	// If the cgroup of an ended container still exists, it tells whether that was killed for memory.
	for _, last := range r.previous {
		new(*last).update(last, &rows)
	}
	r.previous, r.listed = running, listed
	return rows, failure
}

// skipExited makes c.pids begin with a live process, if there is one. The container's cgroup, mounts
// and network are read through the first, and the runtime's own processes, which are older, exit at once.
func (c *container) skipExited() {
	for len(c.pids) > 1 && cgroup.HasExited(c.pids[0]) {
		c.pids = c.pids[1:]
	}
}

// findMeter sets c.meter. last is the previous reading of the container, or nil.
func (c *container) findMeter(key containerKey, last *container, processes map[int]containerKey) (err error) {
	switch {
	case key.instance == "":
		// Processes can enter and leave such a cgroup at any time. One that is unknown has just been forked.
		c.meter, err = cgroup.FindExclusive(c.pids[0], func(pid int) bool {
			other, known := processes[pid]
			return known && other != key
		})
	case last == nil || last.read-last.start < time.Second: // the runtime joins the hierarchies one by one
		c.meter, err = cgroup.FindContainer(c.pids[0], c.cgroup)
		c.meter.InPod = c.podUID != ""
	default:
		c.meter = last.meter
	}
	return err
}

// update reads c, and appends its row if last, which may be nil, is an earlier reading of the same cgroups.
func (c *container) update(last *container, rows *rowset.Block) (ok bool) {
	var err error
	c.usage, err = c.meter.Read()
	if err != nil {
		return false
	}
	c.read = tasks.Now()
	if last == nil {
		return true
	}
	isFirst := last.read == last.start
	if isFirst {
		last.usage.Quotas[1] = c.usage.Quotas[1] // the pod's totals include its earlier containers
	}
	if isFirst || (last.meter == c.meter && !wasReset(last.usage, c.usage)) {
		rows.Data = appendUsage(rows.Data, c.read-last.read, last.usage, c.usage)
		rows.Data = appendDisk(rows.Data, c.disk)
		rows.Data = appendCount(rows.Data, countOwnSockets(c.pids[0]))
		rows.Data = rowset.AppendNumber(rows.Data, c.unaccepted)
		rows.Data = append(c.appendStandstill(rows.Data, last), c.values...)
		rows.Len++
	}
	return true
}

// appendStandstill appends why c has not run since last. Finding out is costly, so both values are NULL if it has.
func (c *container) appendStandstill(data []byte, last *container) []byte {
	if c.usage.CPU != last.usage.CPU {
		return rowset.AppendNull(rowset.AppendNull(data))
	}
	return rowset.AppendBool(appendCount(data, countUnread(c.pids)), c.usage.Frozen || slices.ContainsFunc(c.pids, isStopped))
}

// isStopped reports whether a signal or a debugger has stopped a process.
func isStopped(pid int) bool {
	proc, err := procfs.NewProc(pid)
	if err != nil {
		return false
	}
	stat, _ := proc.Stat() // a process that has ended has no state
	return stat.State == "T" || stat.State == "t"
}

// appendUnmetered appends a row for a program without a cgroup of its own, if there is anything to say.
// Its CPU time is not known, so connections that wait are the sign that it may be stopped.
func (c *container) appendUnmetered(rows *rowset.Block) {
	if c.unaccepted == 0 {
		return
	}
	rows.Data = rowset.AppendNumber(rows.Data, uint64(time.Now().UnixNano()))
	for range rows.Columns.Index("unaccepted") - 1 {
		rows.Data = rowset.AppendNull(rows.Data)
	}
	rows.Data = rowset.AppendNumber(rows.Data, c.unaccepted)
	rows.Data = rowset.AppendBool(rowset.AppendNull(rows.Data), slices.ContainsFunc(c.pids, isStopped))
	rows.Data = append(rows.Data, c.values...)
	rows.Len++
}

// wasReset reports whether a total has fallen, as when a cgroup is created again under its old name.
func wasReset(a, b cgroup.Usage) bool {
	fell := func(a, b int64) bool { return b < a && b != cgroup.Unknown }
	return fell(int64(a.CPU), int64(b.CPU)) || fell(int64(a.CPUWait), int64(b.CPUWait)) || fell(a.OOMKills, b.OOMKills) ||
		fell(a.Quotas[0].Periods, b.Quotas[0].Periods)
}

func appendUsage(data []byte, interval time.Duration, a, b cgroup.Usage) []byte {
	increase := func(a, b int64) int64 {
		if a == cgroup.Unknown || b == cgroup.Unknown {
			return cgroup.Unknown
		}
		return b - a
	}
	// Of the container's quota and the pod's, the one that ran out more often counts.
	var quota cgroup.Quota
	for i := range b.Quotas {
		q := cgroup.Quota{Periods: b.Quotas[i].Periods - a.Quotas[i].Periods, Throttled: b.Quotas[i].Throttled - a.Quotas[i].Throttled}
		if quota.Periods == 0 || q.Throttled > quota.Throttled {
			quota = q
		}
	}
	for _, n := range []int64{
		time.Now().UnixNano(), int64(interval), increase(int64(a.CPU), int64(b.CPU)), increase(int64(a.CPUWait), int64(b.CPUWait)),
		quota.Periods, quota.Throttled, b.CPULimit, b.Memory, b.MemoryLimit, increase(a.OOMKills, b.OOMKills),
	} {
		if n < 0 {
			data = rowset.AppendNull(data)
		} else {
			data = rowset.AppendNumber(data, uint64(n))
		}
	}
	return data
}

func appendDisk(data []byte, d *disk) []byte {
	if d == nil {
		return rowset.AppendNull(rowset.AppendNull(rowset.AppendNull(rowset.AppendNull(data))))
	}
	data = rowset.AppendNumber(rowset.AppendBytes(data, d.path), d.free)
	return rowset.AppendBool(rowset.AppendNumber(data, d.size), d.readOnly)
}
