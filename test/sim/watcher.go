//go:build linux

package sim

import (
	"slices"
	"time"

	"trivet/fsm"
)

// watcher consumes the change stream while switching servers, and compares the
// result with each server's state.
type watcher struct {
	w      *world
	name   string
	server *server
	boot   int
	cursor *fsm.Cursor
	// seen is the latest revision received. It is valid if synced is set.
	seen   uint64
	synced bool
	rows   map[rowName]uint64
}

type rowName struct {
	table fsm.Table
	key   string
}

// step reads pending events, occasionally switching servers first.
func (x *watcher) step() {
	w := x.w
	if w.operator != nil {
		return
	}
	w.after(w.behavior.between(10*time.Millisecond, 2*time.Second), x.step)
	if x.server == nil || !x.server.isRunning(x.boot) || w.behavior.oneIn(15) {
		x.switchServer()
	}
	if x.server == nil || x.server.paused {
		return
	}
	x.read()
}

// switchServer resumes the watch on a random server.
func (x *watcher) switchServer() {
	x.server = nil
	s := x.w.servers[x.w.behavior.intN(servers)]
	if !s.alive || s.paused {
		return
	}
	x.w.counts.Moves++
	x.server, x.boot = s, s.boot
	if !x.synced && x.w.behavior.oneIn(2) {
		root := s.machine.Root()
		x.load(root)
		x.cursor = s.machine.WatchFrom(root)
		return
	}
	x.cursor = s.machine.Watch(x.seen)
}

// load initializes the watcher from a full state.
func (x *watcher) load(root *fsm.Root) {
	x.rows = rowsOf(root)
	x.seen, x.synced = root.Revision(), true
}

// read consumes and checks one batch.
func (x *watcher) read() {
	w := x.w
	b := x.cursor.Next()
	if w.Inject == SkipEvent && len(b.Events) > 0 && w.faults.oneIn(20) {
		b.Events = b.Events[1:]
	}
	if len(b.Events) > 0 {
		w.counts.Batches++
	}
	if b.Resync {
		w.counts.Resyncs++
	}
	switch {
	case b.Full:
		x.rows = make(map[rowName]uint64)
	case x.rows == nil:
		x.rows = make(map[rowName]uint64)
	}
	if !b.Resync {
		x.checkOrder(b)
	}
	for _, e := range b.Events {
		if e.Table == fsm.TableMeta {
			continue
		}
		name := rowName{e.Table, e.Key}
		if e.Op == fsm.Delete {
			delete(x.rows, name)
			continue
		}
		x.rows[name] = changeOf(e).modify
	}
	if b.Root.Revision() < x.seen && !b.Full {
		return // this server is behind the watcher
	}
	x.seen, x.synced = b.Root.Revision(), true
	x.checkRows(b)
}

// checkOrder verifies that an incremental batch holds exactly the events of the
// history, in order.
func (x *watcher) checkOrder(b fsm.Batch) {
	c := &x.w.history
	var want []change
	for n := x.seen + 1; n <= b.Root.Revision() && n <= uint64(len(c.revisions)); n++ {
		want = append(want, c.revisions[n-1].events...)
	}
	got := make([]change, len(b.Events))
	for i, e := range b.Events {
		got[i] = changeOf(e)
	}
	if !slices.Equal(want, got) {
		x.w.failf("%s on %s received %v from revision %d to %d, want %v", x.name, x.server.name, got, x.seen, b.Root.Revision(), want)
	}
}

// checkRows compares the watcher's rows with the state after b.
func (x *watcher) checkRows(b fsm.Batch) {
	want := rowsOf(b.Root)
	if len(want) != len(x.rows) {
		x.w.failf("%s on %s has %d rows at revision %d, want %d (resync %v, full %v)",
			x.name, x.server.name, len(x.rows), b.Root.Revision(), len(want), b.Resync, b.Full)
		return
	}
	for name, modify := range want {
		if x.rows[name] != modify {
			x.w.failf("%s on %s has row %v modified at %d as of revision %d, want %d",
				x.name, x.server.name, name, x.rows[name], b.Root.Revision(), modify)
			return
		}
	}
}

// rowsOf returns the modify revision of every watched row.
func rowsOf(root *fsm.Root) map[rowName]uint64 {
	out := make(map[rowName]uint64)
	for _, e := range fsm.Diff(nil, root) {
		if e.Table != fsm.TableMeta {
			out[rowName{e.Table, e.Key}] = changeOf(e).modify
		}
	}
	return out
}
