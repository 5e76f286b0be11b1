//go:build linux

package pods

import (
	"sync"
	"time"

	"trivet/node/observe/pods/tasks"
)

// settledAge is the age from which a process is not expected to enter a container.
const settledAge = time.Second

// A Scope reports whether a module records the pods of a workload, whose name is empty if it is unknown. A nil
// Scope also has the processes outside pods. It must not block.
type Scope func(namespace, workload string) bool

func (s Scope) includes(o *owner) bool {
	return s == nil || (o.names.Pod != "" && s(o.names.Namespace, o.names.Workload))
}

// A Filter tells whose events a module may handle. It is safe for concurrent use.
type Filter struct {
	watcher *watcher
	scope   Scope
	release func()
}

// OpenFilter returns a Filter, which the caller must close, or nil if the module may handle all events.
func (r *Resolver) OpenFilter(scope Scope) (*Filter, error) {
	if !r.sharesKernel() && scope == nil {
		return nil, nil
	}
	w, err := r.acquireWatcher()
	if err != nil {
		return nil, errUntracked(err)
	}
	return &Filter{watcher: w, scope: scope, release: sync.OnceFunc(r.releaseWatcher)}, nil
}

// Close releases f, which may be nil. It is idempotent.
func (f *Filter) Close() {
	if f != nil {
		f.release()
	}
}

// IsStrict reports whether a module must be refused if its events cannot be filtered.
func (f *Filter) IsStrict() bool { return f.watcher.cfg.WorkloadsOnly || f.scope != nil }

// Includes reports whether a recent event of a process may be handled. Either ID may be 0. It may wait
// a few seconds for the names of a new container.
func (f *Filter) Includes(cgroup uint64, pid uint32) bool {
	w := f.watcher
	w.mu.Lock()
	defer w.mu.Unlock()
	w.drainLocked()
	now := tasks.Now()
	o := w.awaitOwnerLocked(cgroup, pid, period{now - readLag, now})
	return w.cfg.owns(o) && f.scope.includes(o)
}

// ListExcluded visits the running processes that are known to be outside the scope, each with its v2 cgroup.
// It leaves out the ID of a process if that holds for the whole cgroup.
func (f *Filter) ListExcluded(visit func(cgroup uint64, pid uint32)) {
	w := f.watcher
	w.mu.Lock()
	defer w.mu.Unlock()
	w.drainLocked()
	w.index.listExcluded(f.scope, tasks.Now(), visit)
}

func (x *index) listExcluded(scope Scope, now time.Duration, visit func(cgroup uint64, pid uint32)) {
	for pid, t := range x.tasks {
		p := t.process
		if isLeader := t.start == p.start; !isLeader || t.end != 0 || p.unified == nil || p.unified.id == 0 {
			continue
		}
		o := p.findOwner(period{now, now})
		switch {
		case o.gap != gapNone || scope.includes(o):
		case o.instance != "" && o == p.unified.owner:
			visit(p.unified.id, 0)
		case now-p.start > settledAge:
			visit(p.unified.id, pid)
		}
	}
}
