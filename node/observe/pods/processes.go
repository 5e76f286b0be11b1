//go:build linux

package pods

import (
	"time"

	"trivet/node/observe/pods/tasks"
	"trivet/node/workload/containerd"
)

// A Process is a process and its container. The names are empty outside containers, and
// if they are unknown.
type Process struct {
	containerd.Names
	// PID belongs to the initial PID namespace, and LocalPID to that of the caller.
	PID, LocalPID uint32
	Running       bool
	// Foreign is set if the node does not record the process.
	Foreign bool
	// Ended is the time since a process that is not running has ended, if that is known.
	Ended time.Duration
}

// Processes finds the containers of the processes in the caller's PID namespace. It is safe
// for concurrent use.
type Processes struct {
	resolver *Resolver
	watcher  *watcher
}

// OpenProcesses returns a Processes, which the caller must close once.
func (r *Resolver) OpenProcesses() (*Processes, error) {
	w, err := r.acquireWatcher()
	if err != nil {
		return nil, err
	}
	return &Processes{r, w}, nil
}

// Close releases p.
func (p *Processes) Close() { p.resolver.releaseWatcher() }

// List returns the running processes. It may wait a few seconds for the names of new
// containers. The error tells why some names may be missing.
func (p *Processes) List() (list []Process, incomplete error) {
	w := p.watcher
	w.mu.Lock()
	defer w.mu.Unlock()
	w.drainLocked()
	var pids []uint32
	for tid, t := range w.index.tasks {
		if t.end == 0 && t.start == t.process.start { // the leader
			pids = append(pids, tid)
		}
	}
	for _, pid := range pids {
		found, o := w.findLocked(pid, 0)
		for o.gap != gapNone && w.awaitLocked(o) {
			found, o = w.findLocked(pid, 0)
		}
		switch {
		case o.gap == gapContainer && incomplete == nil:
			incomplete = w.runtime.check()
		case o.gap == gapWorkload && incomplete == nil:
			incomplete = w.manager.check()
		}
		if found.Running {
			list = append(list, found)
		}
	}
	return list, incomplete
}

// Find returns the processes that had the given IDs during the past age. The result for an
// unknown ID has no LocalPID, and the result for a process that changed containers has no names.
func (p *Processes) Find(pids []uint32, age time.Duration) map[uint32]Process {
	w := p.watcher
	w.mu.Lock()
	defer w.mu.Unlock()
	w.drainLocked()
	found := make(map[uint32]Process)
	for _, pid := range pids {
		if _, done := found[pid]; !done {
			found[pid], _ = w.findLocked(pid, age)
		}
	}
	return found
}

func (w *watcher) findLocked(pid uint32, age time.Duration) (Process, *owner) {
	t, now := w.index.tasks[pid], tasks.Now()
	if t == nil || t.process.localPID == 0 {
		return Process{PID: pid, Foreign: true}, host
	}
	o := w.index.findTask(pid, period{now - age, now})
	p := Process{Names: o.names, PID: pid, LocalPID: t.process.localPID, Running: t.end == 0, Foreign: !w.cfg.owns(o)}
	if !p.Running {
		p.Ended = now - t.end
	}
	return p, o
}
