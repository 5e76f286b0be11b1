//go:build linux

package pods

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"time"

	"trivet/internal/notify"
	"trivet/internal/timing/retry"
	"trivet/internal/timing/tick"
	"trivet/node/observe/pods/tasks"
	"trivet/node/workload"
	"trivet/node/workload/containerd"
	nodev1 "trivet/proto/trivet/node/v1"
)

const (
	// maxDelay limits the wait for the runtime, and again for the manager.
	maxDelay = 2 * time.Second
	// unlistedDelay replaces it once the manager has answered without the pod's workload.
	unlistedDelay = 250 * time.Millisecond
	// drainInterval lets the kernel's buffer carry 300,000 events a second.
	drainInterval = 100 * time.Millisecond
	// minRefresh and maxRefresh bound the time between two requests to one source.
	minRefresh = 20 * time.Millisecond
	maxRefresh = 30 * time.Second
	// maxRetry bounds the time to notice that a source has recovered.
	maxRetry = 2 * time.Second
	// ownersTimeout allows an attempt on each of three servers.
	ownersTimeout = 15 * time.Second
)

var errSlow = errors.New("no answer within " + maxDelay.String())

// A source is the state of the loop that closes one kind of gap.
type source struct {
	wake chan struct{}
	// err is the latest failure, and asked the start of the request in progress. Both are
	// guarded by watcher.mu.
	err   error
	asked time.Time
}

func (s *source) request() {
	select {
	case s.wake <- struct{}{}:
	default: // already pending
	}
}

// check returns an error if the source is not worth waiting for.
func (s *source) check() error {
	if s.err == nil && !s.asked.IsZero() && time.Since(s.asked) > maxDelay {
		return errSlow
	}
	return s.err
}

// A podKey includes the names because a pod can claim the UID of a static pod.
type podKey struct{ namespace, name, uid string }

// A watcher keeps an index up to date.
type watcher struct {
	cfg       Config
	metrics   *metrics
	directory *containerd.Directory // nil without a runtime
	cancel    context.CancelFunc
	wg        sync.WaitGroup

	// mu guards the remaining fields and all owners. It is not held during requests.
	mu               sync.Mutex
	tracker          *tasks.Tracker
	index            *index
	runtime, manager source
	workloads        map[podKey]*nodev1.PodOwner // the manager's latest answer
	// fileRoutes has the templates that the workloads file declares. Its keys have no UID.
	fileRoutes map[podKey]string
	// answered is broadcast after each request to a source.
	answered                       notify.Signal
	trackerErr, dockerErr, fileErr error
}

func startWatcher(cfg Config, m *metrics) (*watcher, error) {
	tracker, err := tasks.Start()
	if err != nil {
		return nil, err
	}
	w := &watcher{
		cfg: cfg, metrics: m, tracker: tracker, index: newIndex(tracker.Cgroup, cfg.Containerd != nil, tasks.Nested()),
		runtime: source{wake: make(chan struct{}, 1)}, manager: source{wake: make(chan struct{}, 1)},
	}
	if err = tracker.List(w.index.apply); err == nil && cfg.Containerd != nil {
		w.directory, err = containerd.OpenDirectory(*cfg.Containerd)
	}
	if err != nil {
		tracker.Close()
		return nil, err
	}
	ctx, cancel := context.WithCancel(context.Background())
	w.cancel = cancel
	if cfg.ListOwners == nil {
		w.manager.err = errors.ErrUnsupported
	} else {
		w.wg.Go(func() { w.runSource(ctx, &w.manager, w.refreshWorkloads) })
	}
	if w.directory != nil {
		w.wg.Go(func() { w.runSource(ctx, &w.runtime, w.refreshContainers) })
	}
	if cfg.WorkloadsFile != "" {
		file := w.openFile()
		w.wg.Go(func() { w.watchFile(ctx, file) })
	}
	w.wg.Go(func() { w.watchTasks(ctx) })
	return w, nil
}

func (w *watcher) close() {
	w.cancel()
	w.wg.Wait()
	if w.directory != nil {
		_ = w.directory.Close()
	}
	w.tracker.Close()
}

func (w *watcher) watchTasks(ctx context.Context) {
	for tick.Wait(ctx, drainInterval) == nil {
		w.mu.Lock()
		w.drainLocked()
		if w.index.cgroups.needsSweep() {
			w.index.sweepGroups()
		}
		w.mu.Unlock()
	}
}

// drainLocked applies the kernel's events up to now.
func (w *watcher) drainLocked() {
	before := len(w.index.cgroups.unsettled)
	lost, err := w.tracker.Drain(w.index.apply)
	if lost > 0 || w.trackerErr != nil {
		// Apply the last events from before the loss now, so that they cannot undo the list.
		more, drainErr := w.tracker.Drain(w.index.apply)
		w.metrics.lost.Add(float64(lost + more))
		err = errors.Join(drainErr, w.index.relist(w.tracker.List))
	}
	w.trackerErr = err
	if len(w.index.cgroups.unsettled) > before {
		w.runtime.request()
	}
}

// runSource calls refresh on request and periodically, and sooner if refresh fails or
// expects a better answer.
func (w *watcher) runSource(ctx context.Context, s *source, refresh func(context.Context) (again bool, err error)) {
	backoff := retry.Backoff{Min: 2 * minRefresh, Max: maxRetry}
	for {
		w.mu.Lock()
		s.asked = time.Now()
		w.mu.Unlock()
		again, err := refresh(ctx)
		w.mu.Lock()
		s.asked, s.err = time.Time{}, err
		w.answered.Broadcast()
		w.mu.Unlock()
		delay := backoff.Next()
		if !again && err == nil {
			delay = maxRefresh
			backoff.Reset()
		}
		if retry.Sleep(ctx, minRefresh) != nil {
			return
		}
		select {
		case <-ctx.Done():
			return
		case <-s.wake:
			backoff.Reset()
		case <-time.After(delay):
		}
	}
}

func (w *watcher) refreshContainers(ctx context.Context) (again bool, err error) {
	w.mu.Lock()
	groups := slices.Clone(w.index.cgroups.unsettled)
	ids := listContainerIDs(groups)
	w.mu.Unlock()
	listing, err := w.directory.List(ctx, ids)
	if err != nil {
		return false, err
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.dockerErr = listing.DockerErr
	w.index.cgroups.settle(groups, listing.Entries)
	w.applyWorkloadsLocked()
	if len(groups) > 0 && len(w.listRecentLocked(gapWorkload)) > 0 {
		w.manager.request()
	}
	unnamed := w.listRecentLocked(gapContainer)
	shortenDeadlines(unnamed)
	expected := slices.ContainsFunc(unnamed, func(o *owner) bool { return time.Since(o.deadline) < 0 })
	return expected || listing.DockerErr != nil, nil
}

func (w *watcher) refreshWorkloads(ctx context.Context) (again bool, err error) {
	w.mu.Lock()
	waiting, needed := w.listRecentLocked(gapWorkload), false
	for _, o := range w.index.cgroups.containers {
		needed = needed || o.podUID != ""
	}
	w.mu.Unlock()
	if !needed {
		return false, nil
	}
	ctx, cancel := context.WithTimeout(ctx, ownersTimeout)
	defer cancel()
	pods, err := w.cfg.ListOwners(ctx)
	if err != nil {
		return false, err
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.workloads = indexWorkloads(pods)
	w.applyWorkloadsLocked()
	shortenDeadlines(waiting)
	return len(w.listRecentLocked(gapWorkload)) > 0, nil
}

func indexWorkloads(pods []*nodev1.PodOwner) map[podKey]*nodev1.PodOwner {
	workloads := make(map[podKey]*nodev1.PodOwner, len(pods))
	for _, p := range pods {
		workloads[podKey{p.GetNamespace(), p.GetName(), p.GetUid()}] = p
	}
	return workloads
}

// applyWorkloadsLocked names the workloads of containers. A container keeps the name, and its routes,
// after its pod or controller is deleted.
func (w *watcher) applyWorkloadsLocked() {
	for _, o := range w.index.cgroups.containers {
		names := o.names
		pod := w.workloads[podKey{names.Namespace, names.Pod, o.podUID}]
		if pod == nil {
			continue
		}
		names.Workload, o.routes = pod.GetWorkload(), pod.GetRoutes()
		if names.Workload != "" && names != o.names {
			o.setNames(names)
		}
	}
}

// listRecentLocked returns the new containers that have the given gap.
func (w *watcher) listRecentLocked(g gap) (found []*owner) {
	for _, o := range w.index.cgroups.containers {
		if o.gap == g && time.Since(o.deadline) < maxRefresh {
			found = append(found, o)
		}
	}
	return found
}

func shortenDeadlines(owners []*owner) {
	for _, o := range owners {
		if time.Until(o.deadline) > unlistedDelay {
			o.deadline = time.Now().Add(unlistedDelay)
		}
	}
}

// awaitLocked releases w.mu until a source has answered or o's deadline has passed. It
// returns false at once if waiting is pointless.
func (w *watcher) awaitLocked(o *owner) bool {
	s := &w.runtime
	if o.gap == gapWorkload {
		s = &w.manager
	}
	if o.deadline.IsZero() || s.check() != nil {
		return false
	}
	answered, remaining := w.answered.Next(), time.Until(o.deadline)
	if remaining <= 0 {
		return false
	}
	w.mu.Unlock()
	defer w.mu.Lock()
	select {
	case <-answered:
	case <-time.After(remaining):
	}
	return true
}

// openFile applies the workloads file. It returns nil if the file is invalid.
func (w *watcher) openFile() *workload.File {
	file, err := workload.Open(w.cfg.WorkloadsFile, w.cfg.Node, slog.New(slog.DiscardHandler)) // the traffic process logs changes
	if err == nil {
		w.applyFile(file)
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.fileErr = err
	return file
}

func (w *watcher) applyFile(file *workload.File) (changed <-chan struct{}) {
	set, changed := file.Get()
	w.mu.Lock()
	defer w.mu.Unlock()
	w.drainLocked()
	w.index.setStatics(listStatics(set))
	w.fileRoutes = listRoutes(set)
	return changed
}

func (w *watcher) watchFile(ctx context.Context, file *workload.File) {
	for ; file == nil; file = w.openFile() {
		if retry.Sleep(ctx, maxRetry) != nil {
			return
		}
	}
	w.wg.Go(func() { file.Run(ctx) })
	for {
		select {
		case <-ctx.Done():
			return
		case <-w.applyFile(file):
		}
	}
}
