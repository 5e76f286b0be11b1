//go:build linux

package node

import (
	"cmp"
	"fmt"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	nodedebug "trivet/node/debug"
	"trivet/node/debug/ftrace"
	"trivet/node/observe/pods"
	"trivet/node/observe/pods/tasks"
)

// workloadThreads implements [ftrace.Threads] for a scope.
type workloadThreads struct {
	scope     nodedebug.TraceScope
	processes *pods.Processes
	tracker   *tasks.Tracker // the kernel's IDs of threads are not in /proc of a nested PID namespace
}

func openThreads(resolver *pods.Resolver, s nodedebug.TraceScope) (ftrace.Threads, error) {
	processes, err := resolver.OpenProcesses()
	if err != nil {
		return nil, fmt.Errorf("list processes: %w", err)
	}
	tracker, err := tasks.Start()
	if err != nil {
		processes.Close()
		return nil, fmt.Errorf("list threads: %w", err)
	}
	return &workloadThreads{s, processes, tracker}, nil
}

func (w *workloadThreads) List() (ids []uint32, err error) {
	running, incomplete := w.processes.List()
	selected := make(map[uint32]bool)
	for _, p := range running {
		selected[p.PID] = w.selects(p)
	}
	err = w.tracker.List(func(e tasks.Event) {
		if selected[e.PID] {
			ids = append(ids, e.TID)
		}
	})
	switch {
	case err != nil || len(ids) > 0:
		return ids, err
	case incomplete != nil:
		return nil, fmt.Errorf("find the pods of processes: %w", incomplete)
	}
	return nil, errs.Errorf(codes.NotFound, "no process of %s runs on this node", cmp.Or(w.scope.Workload, "any workload"))
}

func (w *workloadThreads) Close() {
	w.tracker.Close()
	w.processes.Close()
}

func (w *workloadThreads) selects(p pods.Process) bool {
	s := w.scope
	if s.Workload == "" {
		return p.Pod != ""
	}
	return p.Namespace == s.Namespace && p.Workload == s.Workload && (s.Pod == "" || p.Pod == s.Pod)
}
