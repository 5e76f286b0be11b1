//go:build linux

package pods

import (
	"slices"
	"time"

	"trivet/node/observe/pods/tasks"
)

const (
	// maxEnded is the number of ended tasks to remember, at about 200 bytes each.
	maxEnded = 1 << 16
	// maxMoves is the number of earlier cgroups to remember for each process.
	maxMoves = 4
)

// A task is one use of a thread ID. Times are on the clock of [tasks.Now].
type task struct {
	tid        uint32
	start, end time.Duration // end is 0 while the task exists
	process    *process
	// previous is the preceding task with the same ID.
	previous *task
}

// A process holds the state that its threads share.
type process struct {
	start            time.Duration
	parent, localPID uint32
	// group is the cgroup in the hierarchy that the runtime is sure to use. unified only
	// keeps the v2 cgroup from being swept.
	group, unified *group
	moves          []move // oldest first
	// static is the container in the workloads file, or nil.
	static *owner
}

// A move records that a process left a cgroup.
type move struct {
	from *group
	at   time.Duration
}

// A period is the time in which the event of a row happened.
type period struct{ from, to time.Duration }

// An index finds the owners of tasks and cgroups. It is not safe for concurrent use.
type index struct {
	cgroups cgroups
	tasks   map[uint32]*task
	ended   []*task // oldest first
	statics map[staticKey]*owner
	// nested is set if the kernel has tasks outside this node's PID namespace.
	nested bool
	// legacy is set if cgroup v1 is in use, so containers may share a v2 cgroup with the host.
	legacy bool
	// forgotten is the latest time at which a task existed that the index may lack.
	forgotten time.Duration
}

func newIndex(describe func(uint64) (tasks.Cgroup, bool), hasRuntime, nested bool) *index {
	return &index{
		cgroups: cgroups{describe: describe, hasRuntime: hasRuntime, byID: map[uint64]*group{}, containers: map[string]*owner{}},
		tasks:   map[uint32]*task{}, nested: nested,
	}
}

// apply records an event. It tolerates events that a list has already reflected.
func (x *index) apply(e tasks.Event) {
	if e.Kind == tasks.Ended {
		x.applyEnd(e)
		return
	}
	leader := x.tasks[e.PID]
	switch {
	case leader == nil || leader.start < e.ProcessStart:
		// The process is new, or has reused the PID of an earlier process.
		p := &process{start: e.ProcessStart, parent: e.Parent}
		p.static = x.findInherited(p)
		x.placeProcess(p, e)
		leader = x.addTask(e.PID, e.ProcessStart, p)
	case leader.start > e.ProcessStart:
		// The event is about an earlier process with this PID.
		return
	case e.TID == e.PID && e.Kind == tasks.Placed:
		x.placeProcess(leader.process, e)
	}
	if t := x.tasks[e.TID]; t == nil || t.start < e.Start {
		x.addTask(e.TID, e.Start, leader.process)
	}
}

func (x *index) applyEnd(e tasks.Event) {
	if x.tasks[e.TID] == nil && x.nested {
		x.addTask(e.TID, e.Start, &process{group: foreignGroup})
	}
	// A thread that calls exec swaps IDs with its leader, which then ends.
	if t := x.tasks[e.TID]; t != nil && (t.start == e.Start || t.process.start == e.Start) {
		x.endTask(t, e.Time)
	}
}

func (x *index) placeProcess(p *process, e tasks.Event) {
	// The task is outside this process's PID namespace.
	if e.LocalTID == 0 {
		p.group = foreignGroup
		return
	}
	if e.TID == e.PID {
		p.localPID = e.LocalTID
	}
	p.unified = x.cgroups.add(e.Unified, e.Time)
	next := p.unified
	// On hybrid hosts, containers may have cgroups of their own only in the version 1 hierarchy.
	if e.Legacy != 0 {
		next, x.legacy = x.cgroups.add(e.Legacy, e.Time), true
	}
	if p.group != nil && p.group != next {
		p.moves = append(p.moves, move{p.group, e.Time})
		if len(p.moves) > maxMoves {
			// The oldest move is dropped. Rows from its time must not get the names of another container.
			if p.moves[0].from.owner != host && p.moves[0].from.owner != p.moves[1].from.owner {
				p.moves[1].from = unknownGroup
			}
			p.moves = slices.Delete(p.moves, 0, 1)
		}
	}
	p.group = next
	if p.localPID == 1 {
		p.visitGroups(func(g *group) bool { g.enclosing = true; return true })
	}
}

// visitGroups visits the cgroups of p, and their ancestors while visit returns true.
func (p *process) visitGroups(visit func(*group) bool) {
	climb := func(g *group) {
		for g != nil && g != foreignGroup && g != unknownGroup && visit(g) {
			g = g.parent
		}
	}
	climb(p.group)
	climb(p.unified)
	for _, m := range p.moves {
		climb(m.from)
	}
}

func (x *index) addTask(tid uint32, start time.Duration, p *process) *task {
	t := &task{tid: tid, start: start, process: p, previous: x.tasks[tid]}
	x.tasks[tid] = t
	if t.previous != nil {
		x.endTask(t.previous, start)
	}
	return t
}

func (x *index) endTask(t *task, at time.Duration) {
	if t.end != 0 {
		return
	}
	t.end, x.ended = at, append(x.ended, t)
	if len(x.ended) <= maxEnded {
		return
	}
	oldest := x.ended[0]
	x.ended[0], x.ended, x.forgotten = nil, x.ended[1:], max(x.forgotten, oldest.end)
	if x.tasks[oldest.tid] == oldest {
		delete(x.tasks, oldest.tid)
	}
	for later := x.tasks[oldest.tid]; later != nil; later = later.previous {
		if later.previous == oldest {
			later.previous = nil
		}
	}
}

// relist recovers from lost events. It keeps only the listed tasks, because the IDs of
// all other tasks may have been reused unnoticed.
func (x *index) relist(list func(func(tasks.Event)) error) error {
	listed := map[uint32]*task{}
	err := list(func(e tasks.Event) {
		x.apply(e)
		if t := x.tasks[e.TID]; t != nil {
			listed[e.TID], t.previous = t, nil
		}
	})
	x.tasks, x.ended, x.forgotten = listed, nil, tasks.Now()
	return err
}

// sweepGroups drops the cgroups that no remembered task has used.
func (x *index) sweepGroups() {
	used := map[*group]bool{}
	for _, t := range x.tasks {
		for ; t != nil; t = t.previous {
			t.process.visitGroups(func(g *group) (first bool) {
				first, used[g] = !used[g], true
				return first
			})
		}
	}
	x.cgroups.sweep(used)
}

// listGroups returns the v2 cgroups in which a selected process is, or has ended. It omits the
// root, which also has the kernel's threads.
func (x *index) listGroups(selects func(*owner) bool, now time.Duration) map[*group]bool {
	groups := map[*group]bool{}
	for _, t := range x.tasks {
		if p := t.process; p.unified != nil && p.unified.parent != nil && selects(p.findOwner(period{now, now})) {
			groups[p.unified] = true
		}
	}
	return groups
}

// find returns the owner of a row. cgroup and tid are 0 if the row lacks them.
func (x *index) find(cgroup uint64, tid uint32, when period) *owner {
	var g *group
	if cgroup != 0 {
		g = x.cgroups.byID[cgroup]
	}
	// Only the task can reveal a container or a foreign process that shares its cgroup with the host.
	mayShare := x.legacy || len(x.statics) > 0 || x.nested
	switch {
	case g == nil && tid != 0:
		return x.findTask(tid, when)
	case g == nil && cgroup != 0:
		return x.explainMiss(when)
	case g == nil && x.nested:
		return foreign // the kernel's own work
	case g == nil:
		return host
	case tid == 0 || g.owner.instance != "" || !mayShare:
		return g.owner
	}
	o := x.findTask(tid, when)
	// With cgroup v2 alone, the row's cgroup would have shown a container.
	if o == host || (!x.legacy && o.instance != "") {
		return g.owner
	}
	return o
}

func (x *index) findTask(tid uint32, when period) *owner {
	var found *owner
	t := x.tasks[tid]
	switch {
	case t == nil && tid == 1 && !x.nested:
		return host // the task list of some kernels lacks init, which is in no container
	case t == nil:
		return x.explainMiss(when)
	}
	for ; t != nil; t = t.previous {
		switch {
		// A polled row has the time at which the poll began, so its task may be younger,
		// unless the row could belong to a forgotten predecessor.
		case t.start > when.to+readLag, t.start > when.to && when.to <= x.forgotten:
			continue
		case found == nil:
			found = t.process.findOwner(when)
		case t.end < when.from:
			return found
		default:
			found = combineOwners(found, t.process.findOwner(when))
		}
	}
	if found == nil {
		return x.explainMiss(when)
	}
	return found
}

// explainMiss returns the owner of a task or cgroup that the index lacks.
func (x *index) explainMiss(when period) *owner {
	switch {
	case !x.nested:
		return unknown
	case when.to > x.forgotten:
		return foreign
	}
	return untracked
}

func (p *process) findOwner(when period) *owner {
	o := p.group.owner
	for _, m := range slices.Backward(p.moves) {
		switch {
		case m.at > when.to:
			o = m.from.owner
		case m.at > when.from && m.from.owner != host: // every container starts on the host
			o = combineOwners(o, m.from.owner)
		}
	}
	if p.static != nil && o.names.Pod == "" {
		return p.static
	}
	return o
}

// lacksUnified reports whether there are containers that no cgroup v2 ID leads to.
func (x *index) lacksUnified() bool {
	return len(x.statics) > 0 || (len(x.cgroups.containers) > 0 && !x.cgroups.unified)
}
