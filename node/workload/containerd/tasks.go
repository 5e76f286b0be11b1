//go:build linux

package containerd

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/containerd/containerd/api/services/tasks/v1"
	"github.com/containerd/containerd/api/types/task"
	"github.com/containerd/containerd/v2/pkg/namespaces"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// shimWait limits the wait for shims, so that a shim that hangs does not delay the other pods.
const shimWait = 500 * time.Millisecond

// findProcesses refreshes the store, and returns the PIDs of the running containers. complete is
// false if further containers may run whose shims have not answered.
func (s *Source) findProcesses(ctx context.Context) (pids map[key]int, complete bool, err error) {
	pids = map[key]int{}
	for _, ns := range s.store.listNamespaces() {
		deadline := time.Now().Add(shimWait)
		listCtx, cancel := context.WithDeadline(ctx, deadline)
		running, err := s.store.listTasks(listCtx, ns)
		cancel()
		// After the deadline containerd skips the remaining tasks without an error, and that
		// answer can arrive before this process's timer has fired.
		partial := err == nil && !time.Now().Before(deadline)
		if partial || status.Code(err) == codes.DeadlineExceeded {
			return s.askEachShim(ctx)
		}
		if err != nil {
			return nil, false, err
		}
		maps.Copy(pids, running)
	}
	return pids, true, s.store.refresh(ctx, slices.Collect(maps.Keys(pids)))
}

// askEachShim is findProcesses without the list of tasks, for which containerd asks one shim
// after the other.
func (s *Source) askEachShim(ctx context.Context) (pids map[key]int, complete bool, err error) {
	if err := s.store.ping(ctx); err != nil {
		return nil, false, err
	}
	// A process that still runs needs no answer from its shim.
	known := map[key]int{}
	for _, r := range refreshProcesses(s.records) {
		if r.PID != 0 {
			known[r.key] = r.PID
		}
	}
	if err := s.store.refresh(ctx, slices.Collect(maps.Keys(known))); err != nil {
		return nil, false, err
	}
	ctx, cancel := context.WithTimeout(ctx, shimWait)
	defer cancel()
	var wg sync.WaitGroup
	var mu sync.Mutex
	pids, complete = maps.Clone(known), true
	for _, r := range s.store.list() {
		if known[r.key] != 0 {
			continue
		}
		wg.Go(func() {
			resp, err := s.store.client.TaskService().Get(namespaces.WithNamespace(ctx, r.Namespace), &tasks.GetRequest{ContainerID: r.ID})
			mu.Lock()
			defer mu.Unlock()
			if isRunning(resp.GetProcess()) {
				pids[r.key] = int(resp.GetProcess().GetPid())
			}
			// NotFound is an answer too: the container has no task.
			complete = complete && (err == nil || status.Code(err) == codes.NotFound)
		})
	}
	wg.Wait()
	return pids, complete, nil
}

// listTasks returns the PIDs of the containers that run in a containerd namespace.
func (s *store) listTasks(ctx context.Context, ns string) (map[key]int, error) {
	resp, err := s.client.TaskService().List(namespaces.WithNamespace(ctx, ns), new(tasks.ListTasksRequest))
	if err != nil {
		return nil, fmt.Errorf("list tasks in %s: %w", ns, err)
	}
	pids := map[key]int{}
	for _, t := range resp.GetTasks() {
		if isRunning(t) {
			pids[key{ns, cmp.Or(t.GetContainerID(), t.GetID())}] = int(t.GetPid())
		}
	}
	return pids, nil
}

func isRunning(t *task.Process) bool {
	return slices.Contains([]task.Status{task.Status_RUNNING, task.Status_PAUSED, task.Status_PAUSING}, t.GetStatus())
}
