//go:build linux

package pods

import (
	"sync"

	"trivet/node/observe/pods/tasks"
)

// A Filter tells whose events a module may handle. It is safe for concurrent use.
type Filter struct {
	watcher *watcher
	// Close releases the Filter. It is idempotent.
	Close func()
}

// OpenFilter returns a Filter, which the caller must close, or nil if modules may handle all events.
func (r *Resolver) OpenFilter() (*Filter, error) {
	if !r.sharesKernel() {
		return nil, nil
	}
	w, err := r.acquireWatcher()
	if err != nil {
		return nil, errUntracked(err)
	}
	return &Filter{watcher: w, Close: sync.OnceFunc(r.releaseWatcher)}, nil
}

// IsStrict reports whether a module must be refused if its events cannot be filtered.
func (f *Filter) IsStrict() bool { return f.watcher.cfg.WorkloadsOnly }

// Includes reports whether a recent event of a process may be handled. Either ID may be 0. It may wait
// a few seconds for the names of a new container.
func (f *Filter) Includes(cgroup uint64, pid uint32) bool {
	w := f.watcher
	w.mu.Lock()
	defer w.mu.Unlock()
	w.drainLocked()
	now := tasks.Now()
	return w.cfg.owns(w.awaitOwnerLocked(cgroup, pid, period{now - readLag, now}))
}
