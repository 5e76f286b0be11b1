//go:build linux

package containerd

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"trivet/internal/retry"
	"trivet/internal/sys/cgroup"
)

const (
	// pauseTimeout limits pausing one container.
	pauseTimeout = 5 * time.Second
	// inheritGrace is the time that agents have to claim the previous Source's pauses.
	inheritGrace = 5 * time.Second
)

// A pauser pauses and resumes containers. A container can draw out its pause, so each pod's
// runs in a goroutine of its own.
type pauser struct {
	dir    string
	logger *slog.Logger
	gauge  prometheus.Gauge
	wake   chan struct{}

	mu       sync.Mutex
	requests map[string]pauseRequest // guarded by mu; the new ones, by pod UID
	targets  map[target]*record      // guarded by mu; replaced, but not modified

	// reconcileMu guards the remaining fields. Attempts run without it.
	reconcileMu sync.Mutex
	released    bool
	pods        map[string]*podPause // by UID
	paused      map[key]pauseRecord
	// predecessor is Config.Activated until the paused containers have been inherited. Only
	// run changes it.
	predecessor <-chan struct{}
	// inheritedUntil is the time at which unclaimed inherited pauses end.
	inheritedUntil time.Time
}

// pauseRequest lists the containers of a pod that should be paused.
type pauseRequest struct {
	containers []string
	waiters    []chan error
}

// podPause is the progress of a pod toward its latest request.
type podPause struct {
	pauseRequest
	attempt *attempt // nil unless one is in progress
	retryAt time.Time
	backoff retry.Backoff
}

// An attempt pauses some containers of a pod.
type attempt struct {
	records []pauseRecord
	cancel  context.CancelFunc
	// obsolete is set if the result is not that of the latest request.
	obsolete bool
	done     chan struct{} // closed once err is set
	err      error
}

// pauseRecord identifies a container that this node paused and must resume.
type pauseRecord struct {
	key
	PID int `json:"pid"`
	// Cgroups is as in [Entry].
	Cgroups []string `json:"cgroups"`
	// inherited is set until Replace has claimed a pause of the previous Source.
	inherited bool
}

// Replace keeps exactly the named containers of a pod paused, even across container
// restarts. An empty list resumes all of them, except those that were already
// paused.
//
// Replace does not block. The returned channel receives the result of the first
// attempt; failed attempts are retried.
func (s *Source) Replace(uid string, containers []string) <-chan error {
	p, done := s.pauser, make(chan error, 1)
	p.mu.Lock()
	p.requests[uid] = pauseRequest{slices.Clone(containers), append(p.requests[uid].waiters, done)}
	p.mu.Unlock()
	p.notify()
	return done
}

// Release leaves the paused containers to the next Source with the same directory.
// Afterwards Replace has no effect and no result.
func (s *Source) Release() {
	p := s.pauser
	p.reconcileMu.Lock()
	defer p.reconcileMu.Unlock()
	p.released = true
	p.stopAttempts()
}

// ResumeAll resumes the containers that an earlier Source with the directory dir left
// paused. No Source may be using dir.
func ResumeAll(dir string, logger *slog.Logger) error {
	p, err := newPauser(Config{Dir: dir, Logger: logger}, nil)
	if err != nil {
		return err
	}
	return p.resume(slices.Collect(maps.Values(p.paused)))
}

// Thaw lets the containers run that the Source with the directory dir has paused, and reports
// whether there may be any. It keeps their records, so that Source pauses them again at its next
// Reload. Failures are left to the next call.
func Thaw(dir string) bool {
	var records []pauseRecord
	err := readStateFile(dir, pausedFile, &records)
	for _, r := range records {
		_ = r.thaw()
	}
	return err != nil || len(records) > 0
}

func (r pauseRecord) thaw() error {
	freezer, err := cgroup.OpenFreezer(r.PID, r.Cgroups)
	if err != nil {
		return err
	}
	return errors.Join(freezer.Thaw(), freezer.Close())
}

func (r pauseRecord) isFrozen() (bool, error) {
	freezer, err := cgroup.OpenFreezer(r.PID, r.Cgroups)
	if err != nil {
		return false, err
	}
	defer freezer.Close()
	return freezer.IsFrozen()
}

func newPauser(cfg Config, gauge prometheus.Gauge) (*pauser, error) {
	p := &pauser{
		dir: cfg.Dir, logger: cfg.Logger, gauge: gauge, wake: make(chan struct{}, 1), predecessor: cfg.Activated,
		requests: map[string]pauseRequest{}, pods: map[string]*podPause{}, paused: map[key]pauseRecord{},
	}
	if p.predecessor != nil {
		return p, nil
	}
	return p, p.load()
}

func (p *pauser) notify() {
	select {
	case p.wake <- struct{}{}:
	default: // already pending
	}
}

// setTargets tells p which containers there are, and has it check all pauses.
func (p *pauser) setTargets(targets map[target]*record) {
	p.mu.Lock()
	p.targets = targets
	p.mu.Unlock()
	p.notify()
}

// run serves requests until ctx is done. It then resumes all containers, unless p was released.
func (p *pauser) run(ctx context.Context) {
	defer p.resumeAll()
	for {
		// The first iteration resumes containers left paused by a crash.
		var again <-chan time.Time
		if !p.reconcile() {
			again = time.After(relistRetry)
		}
		select {
		case <-ctx.Done():
			return
		case <-p.predecessor:
		case <-p.wake:
		case <-again:
		}
	}
}

// load reads the pause records of the previous Source.
func (p *pauser) load() error {
	var records []pauseRecord
	if err := readStateFile(p.dir, pausedFile, &records); err != nil {
		return fmt.Errorf("load paused containers: %w", err)
	}
	for _, r := range records {
		r.inherited = true
		p.paused[r.key] = r
	}
	return nil
}

func (p *pauser) save() error {
	if err := writeStateFile(p.dir, pausedFile, slices.Collect(maps.Values(p.paused))); err != nil {
		return fmt.Errorf("save paused containers: %w", err)
	}
	return nil
}

// takeCharge takes over the pauses if the previous Source has just been released. It returns
// false while another process is in charge of them.
func (p *pauser) takeCharge() bool {
	select {
	case <-p.predecessor:
		p.predecessor, p.inheritedUntil = nil, time.Now().Add(inheritGrace)
		if err := p.load(); err != nil {
			p.logger.Error("containers may remain paused", "err", err)
		}
	default:
	}
	return !p.released && p.predecessor == nil
}

// reconcile resumes containers and starts to pause others. It returns false if something is
// left to try again.
func (p *pauser) reconcile() (done bool) {
	p.reconcileMu.Lock()
	defer p.reconcileMu.Unlock()
	if !p.takeCharge() {
		return true
	}
	wanted := p.takeRequests()
	for uid, pod := range p.pods {
		p.checkAttempt(pod, wanted[uid])
	}
	done = p.resumeUnwanted(wanted)
	p.startAttempts(wanted)
	p.gauge.Set(float64(len(p.paused)))
	for uid, pod := range p.pods {
		switch {
		case pod.attempt != nil: // its end wakes run
		case !pod.retryAt.IsZero():
			done = false
		default:
			pod.answer(nil)
			if len(pod.containers) == 0 {
				delete(p.pods, uid)
			}
		}
	}
	return done
}

// takeRequests applies the new requests, and returns the containers to keep paused by pod UID.
func (p *pauser) takeRequests() map[string][]pauseRecord {
	p.mu.Lock()
	defer p.mu.Unlock()
	for uid, req := range p.requests {
		if p.pods[uid] == nil {
			p.pods[uid] = &podPause{backoff: retry.Backoff{Min: relistRetry, Max: relistInterval}}
		}
		pod := p.pods[uid]
		if pod.attempt != nil && !slices.Equal(pod.containers, req.containers) {
			pod.attempt.abandon()
		}
		pod.containers, pod.waiters, pod.retryAt = req.containers, append(pod.waiters, req.waiters...), time.Time{}
	}
	clear(p.requests)
	wanted := map[string][]pauseRecord{}
	for uid, pod := range p.pods {
		for _, name := range pod.containers {
			if r := p.targets[target{uid, name}]; r != nil && r.PID != 0 {
				wanted[uid] = append(wanted[uid], pauseRecord{key: r.key, PID: r.PID, Cgroups: r.Cgroups})
			}
		}
	}
	return wanted
}

func (a *attempt) abandon() {
	a.obsolete = true
	a.cancel()
}

// checkAttempt collects the result of a pod's attempt, and abandons one whose containers have
// ended.
func (p *pauser) checkAttempt(pod *podPause, wanted []pauseRecord) {
	a := pod.attempt
	if a == nil {
		return
	}
	for _, r := range a.records {
		if !slices.ContainsFunc(wanted, func(w pauseRecord) bool { return w.PID == r.PID }) {
			a.abandon()
		}
	}
	select {
	case <-a.done:
		pod.attempt = nil
	default:
		return
	}
	switch {
	case a.obsolete:
	case a.err != nil:
		p.fail(pod, a.err)
	default:
		pod.backoff.Reset()
	}
}

func (p *pauser) fail(pod *podPause, err error) {
	p.logger.Error("cannot pause container; retrying", "err", err)
	pod.retryAt = time.Now().Add(pod.backoff.Next())
	pod.answer(err)
}

func (pod *podPause) answer(err error) {
	for _, w := range pod.waiters {
		w <- err
	}
	pod.waiters = nil
}

// resumeUnwanted returns false if it has to be called again.
func (p *pauser) resumeUnwanted(wanted map[string][]pauseRecord) (done bool) {
	kept := map[key]int{} // values are PIDs
	for uid, pod := range p.pods {
		records := wanted[uid]
		if pod.attempt != nil { // it may yet freeze them
			records = slices.Concat(records, pod.attempt.records)
		}
		for _, r := range records {
			kept[r.key] = r.PID
		}
	}
	done = true
	var unwanted []pauseRecord
	for k, r := range p.paused {
		switch {
		case kept[k] == r.PID:
			r.inherited = false
			p.paused[k] = r
		case r.inherited && time.Now().Before(p.inheritedUntil): // its agent may yet claim it
			done = false
		default:
			unwanted = append(unwanted, r)
		}
	}
	if err := p.resume(unwanted); err != nil {
		p.logger.Error("cannot resume container; retrying", "err", err)
		return false
	}
	return done
}

// resume resumes containers that this node paused and deletes their records.
func (p *pauser) resume(records []pauseRecord) (failures error) {
	if len(records) == 0 {
		return nil
	}
	for _, r := range records {
		// Without its process, the container has ended or restarted.
		if err := r.thaw(); err != nil && !errors.Is(err, cgroup.ErrNotInContainer) {
			failures = errors.Join(failures, fmt.Errorf("resume container %s: %w", r, err))
			continue
		}
		p.logger.Info("container resumed", "container", r.String())
		delete(p.paused, r.key)
	}
	return errors.Join(failures, p.save())
}

// startAttempts records the wanted containers that are not paused, and starts to pause them.
// The records outlast a failure, because the pause may have taken effect.
func (p *pauser) startAttempts(wanted map[string][]pauseRecord) {
	running := map[*podPause][]pauseRecord{}
	before := maps.Clone(p.paused)
	for uid, pod := range p.pods {
		if pod.attempt != nil || time.Now().Before(pod.retryAt) {
			continue
		}
		pod.retryAt = time.Time{}
		for _, r := range wanted[uid] {
			if frozen, err := r.isFrozen(); err != nil {
				p.fail(pod, fmt.Errorf("pause container %s: %w", r, err))
			} else if !frozen {
				p.paused[r.key], running[pod] = r, append(running[pod], r)
			}
		}
	}
	if len(running) == 0 {
		return
	}
	if err := p.save(); err != nil { // without its record, a crash would leave a container paused
		p.paused = before
		for pod := range running {
			p.fail(pod, err)
		}
		return
	}
	for pod, records := range running {
		ctx, cancel := context.WithCancel(context.Background())
		a := &attempt{records: records, cancel: cancel, done: make(chan struct{})}
		pod.attempt = a
		go func() {
			defer p.notify()
			defer close(a.done)
			defer cancel()
			for _, r := range records {
				a.err = errors.Join(a.err, p.pause(ctx, r))
			}
		}()
	}
}

func (p *pauser) pause(ctx context.Context, r pauseRecord) error {
	ctx, cancel := context.WithTimeout(ctx, pauseTimeout)
	defer cancel()
	if err := r.freeze(ctx); err != nil {
		return fmt.Errorf("pause container %s: %w", r, err)
	}
	p.logger.Info("container paused for a replace intercept", "container", r.String())
	return nil
}

// stopAttempts abandons all attempts and waits for them.
func (p *pauser) stopAttempts() {
	for _, pod := range p.pods {
		if pod.attempt != nil {
			pod.attempt.abandon()
		}
	}
	for _, pod := range p.pods {
		if pod.attempt != nil {
			<-pod.attempt.done
		}
	}
}

// resumeAll resumes every container that this node paused.
func (p *pauser) resumeAll() {
	p.reconcileMu.Lock()
	defer p.reconcileMu.Unlock()
	if !p.takeCharge() {
		return
	}
	p.takeRequests()
	p.stopAttempts()
	if err := p.resume(slices.Collect(maps.Values(p.paused))); err != nil {
		p.logger.Error("containers remain paused until the node restarts", "containers", len(p.paused), "err", err)
	}
	p.gauge.Set(float64(len(p.paused)))
	for _, pod := range p.pods {
		pod.answer(nil)
	}
}
