//go:build linux

package containerd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/containerd/containerd/api/events"
	"github.com/containerd/typeurl/v2"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/proto"

	"trivet/internal/actor"
	"trivet/internal/runtime/panics"
	"trivet/internal/sys/netns"
	"trivet/internal/timing/retry"
	"trivet/internal/timing/tick"
	"trivet/node/workload"
)

const (
	// relistInterval is the time between relists without events.
	relistInterval = 30 * time.Second
	// relistRetry is the initial delay after a failed or incomplete relist.
	relistRetry = time.Second
	// After a relist, the next waits for as long as that took, within these limits.
	minRelistPause, maxRelistPause = 50 * time.Millisecond, time.Second
	// DefaultTimeout is the default for Config.Timeout.
	DefaultTimeout = 10 * time.Second
	// firstTimeout limits the first relist, which delays node startup.
	firstTimeout = 3 * time.Second
	// redialInterval is the maximum delay between connection attempts.
	redialInterval = time.Second
)

var errUnreachable = errors.New("containerd unreachable")

// Config configures a Source.
type Config struct {
	Settings
	// Node is this node's name.
	Node string
	// OwnPod is the UID of the node's own Kubernetes pod, if it has one. A daemon that does
	// not run it counts as unreachable.
	OwnPod string
	// Dir holds state that survives a restart. If empty, nothing is stored.
	Dir string
	// State, if not nil, is called with an error when containerd becomes unreachable
	// and with nil when it recovers.
	State func(error)
	// Activated is closed when the previous Source has been released, and is nil without
	// one. Until then, this Source neither pauses nor resumes containers.
	Activated <-chan struct{}
	// Timeout limits one relist. Zero means DefaultTimeout.
	Timeout  time.Duration
	Logger   *slog.Logger
	Registry prometheus.Registerer
}

// Source implements [workload.Watcher]. It is safe for concurrent use.
type Source struct {
	cfg     Config
	store   *store
	pauser  *pauser
	latest  *workload.Latest
	metrics *metrics
	hostNet netns.ID
	// changed wakes Run.
	changed chan struct{}

	// Run owns the remaining fields.
	docker  *docker
	records []*record
	// listeners has an entry for each running container of Docker.
	listeners map[key]*listeners
	// shimsBusy is set if records may lack the processes of some containers.
	shimsBusy bool
	processes map[processKey]*workload.Process
	problems  map[key]error
	lastErr   error         // non-nil while containerd is unreachable
	wait      time.Duration // until the next relist
	backoff   retry.Backoff
}

// processKey identifies a container across restarts.
type processKey struct {
	pod, container string
	net            netns.ID
}

// Open connects to containerd and lists its containers, falling back to the cache
// if it is unreachable. The caller must call Close.
func Open(ctx context.Context, cfg Config) (*Source, error) {
	cfg.Timeout = cmp.Or(cfg.Timeout, DefaultTimeout)
	hostNet, err := netns.Identify("/proc/thread-self/ns/net") // the main thread may be in a pod's namespace
	if err != nil {
		return nil, err
	}
	s := &Source{
		cfg: cfg, hostNet: hostNet, metrics: newMetrics(cfg.Registry),
		latest: workload.NewLatest(workload.NewSet(nil)), changed: make(chan struct{}, 1),
		docker: newDocker(cfg.Docker, cfg.Logger), wait: relistRetry, processes: map[processKey]*workload.Process{},
		backoff: retry.Backoff{Min: relistRetry, Max: relistInterval},
	}
	s.pauser, err = newPauser(cfg, s.metrics.paused)
	if err != nil {
		return nil, err
	}
	s.store, err = openStore(storeConfig{Settings: cfg.Settings, parse: s.parseContainer, onChange: s.Reload})
	if err != nil {
		return nil, err
	}
	s.records = s.loadCache()
	s.relist(ctx, firstTimeout)
	return s, nil
}

// Get implements workload.Source.
func (s *Source) Get() (*workload.Set, <-chan struct{}) { return s.latest.Get() }

// Reload implements workload.Watcher.
func (s *Source) Reload() { signal(s.changed) }

// signal wakes the reader of c, which has a buffer of one.
func signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default: // already pending
	}
}

// Close resumes the paused containers, unless the Source was released, and closes the connection.
func (s *Source) Close() {
	s.pauser.resumeAll()
	s.store.close()
}

// Run implements workload.Watcher.
func (s *Source) Run(ctx context.Context) {
	wg, ctx := panics.WithContext(ctx)
	defer wg.Stop()
	wg.Go(func() { s.pauser.run(ctx) })
	wg.Go(func() { s.watchTasks(ctx) })
	for s.awaitChange(ctx) {
		start := time.Now()
		s.relist(ctx, s.cfg.Timeout)
		if retry.Sleep(ctx, min(max(time.Since(start), minRelistPause), maxRelistPause)) != nil {
			return
		}
	}
}

// awaitChange waits until a relist is due. It returns false if ctx is done.
func (s *Source) awaitChange(ctx context.Context) bool {
	due := time.After(s.wait)
	for {
		var scan <-chan time.Time
		if len(s.listeners) > 0 {
			scan = tick.After(listenInterval)
		}
		select {
		case <-ctx.Done():
			return false
		case <-s.changed:
		case <-due:
		case <-scan:
			if !s.scanListeners(s.records) {
				continue
			}
		}
		return true
	}
}

// watchTasks requests a relist after each event, and after each reconnect in case
// events were missed.
func (s *Source) watchTasks(ctx context.Context) {
	for ctx.Err() == nil {
		stream, cancel := context.WithCancel(ctx)
		envelopes, failed := s.store.client.Subscribe(stream, `topic~="^/tasks/(start|exit|delete|paused|resumed)"`)
		s.Reload()
		for open := true; open; {
			select {
			case e := <-envelopes:
				if e != nil && !isExec(e.Event) {
					s.Reload()
				}
			case <-failed: // the next relist reports the failure
				open = false
			}
		}
		cancel()
		_ = retry.Sleep(ctx, redialInterval) // the loop checks ctx
	}
}

// isExec reports whether event is the exit of an exec process. Probes cause many of
// these.
func isExec(event typeurl.Any) bool {
	var exit events.TaskExit
	if event == nil || event.GetTypeUrl() != "containerd.events.TaskExit" || proto.Unmarshal(event.GetValue(), &exit) != nil {
		return false
	}
	return exit.GetID() != exit.GetContainerID()
}

// relist refreshes the set and schedules the next refresh.
func (s *Source) relist(ctx context.Context, timeout time.Duration) {
	ctx, end := actor.Step(ctx, "list the containers")
	defer end()
	s.docker.beginRelist(s.records)
	listCtx, cancel := context.WithTimeout(ctx, timeout)
	records, err := s.listContainers(listCtx)
	cancel()
	if ctx.Err() != nil {
		return
	}
	s.recordHealth(err)
	if err != nil {
		// Containers outlive an outage of containerd, so keep the known containers.
		records = refreshProcesses(s.records)
	}
	changed := !slices.EqualFunc(s.records, records, func(a, b *record) bool {
		return a.key == b.key && a.PID == b.PID && a.Updated.Equal(b.Updated)
	})
	s.records = records
	incomplete := s.publishSet() || s.docker.unreachable || s.shimsBusy
	switch {
	case s.lastErr == nil && !incomplete:
		s.wait = relistInterval
	case s.lastErr != nil, changed:
		// containerd may be back soon, and a new container usually gets its address soon.
		s.wait = relistRetry
		s.backoff.Reset()
	default:
		// A container may never get an address, so poll less and less often.
		s.wait = s.backoff.Next()
	}
	if changed && err == nil {
		s.saveCache()
	}
}

// recordHealth updates metrics and reports changes in reachability.
func (s *Source) recordHealth(err error) {
	if err != nil {
		s.metrics.up.Set(0)
		// A daemon that was down may turn out to be the wrong one.
		if s.lastErr == nil || isForeign(err) != isForeign(s.lastErr) {
			s.cfg.Logger.Error("containerd unreachable; using cached workloads", "address", s.cfg.Address, "err", err)
			s.notifyState(describeFailure(s.cfg.Address, err))
		}
		s.lastErr = err
		return
	}
	s.metrics.up.Set(1)
	if s.lastErr != nil {
		s.cfg.Logger.Info("containerd reachable again", "address", s.cfg.Address)
		s.notifyState(nil)
	}
	s.lastErr = nil
}

func isForeign(err error) bool { return errors.Is(err, errForeign) }

func describeFailure(address string, err error) error {
	if isForeign(err) {
		return fmt.Errorf("%s: %w", address, err)
	}
	return fmt.Errorf("%w at %s: %w", errUnreachable, address, err)
}

func (s *Source) notifyState(err error) {
	if s.cfg.State != nil {
		s.cfg.State(err)
	}
}

// publishSet publishes the set if it changed, and reports whether any container
// still lacks an address.
func (s *Source) publishSet() (pending bool) {
	old := s.processes
	s.processes = map[processKey]*workload.Process{}
	a := &assembler{
		node: s.cfg.Node, hostNet: s.hostNet, allowHost: s.cfg.HostNetwork, network: s.inspectNetwork,
		process: func(pod, container string, net netns.ID) *workload.Process {
			name := processKey{pod, container, net}
			if old[name] == nil {
				old[name] = workload.NewProcess(0)
			}
			s.processes[name] = old[name]
			return old[name]
		},
	}
	set := a.assemble(s.records)
	for name, process := range old {
		if s.processes[name] == nil {
			process.Remove()
		}
	}
	for k, err := range a.problems {
		if before := s.problems[k]; before == nil || before.Error() != err.Error() {
			s.cfg.Logger.Warn("invalid container metadata", "container", k.String(), "reason", err)
		}
	}
	s.problems = a.problems
	s.pauser.setTargets(a.targets)
	for _, st := range states {
		s.metrics.containers.WithLabelValues(string(st)).Set(float64(a.states[st]))
	}
	// A restart leaves the set equal, but the manager needs the new container ID.
	if now, _ := s.latest.Get(); !now.Equal(set) || a.restarted {
		s.latest.Put(set)
		s.cfg.Logger.Info("containers changed", "workloads", len(set.Workloads))
	}
	return a.states[stateNoAddress] > 0
}
