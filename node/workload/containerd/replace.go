//go:build linux

package containerd

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"trivet/internal/sys/cgroup"
	"trivet/internal/sys/fsutil"
	"trivet/internal/timing/retry"
)

const (
	// pauseTimeout limits pausing one container.
	pauseTimeout = 5 * time.Second
	// maxPauseRetry is the longest delay before a failed pause or resumption is tried again.
	maxPauseRetry = 5 * time.Second
	// inheritGrace is the time that agents have to claim the previous Source's pauses.
	inheritGrace = 5 * time.Second
)

// A pauser pauses and resumes containers, one at a time.
type pauser struct {
	dir    string
	logger *slog.Logger
	gauge  prometheus.Gauge
	wake   chan struct{}

	mu       sync.Mutex
	requests map[string]pauseRequest // guarded by mu; by pod UID
	targets  map[target]*record      // guarded by mu; replaced, but not modified

	// reconcileMu guards the remaining fields.
	reconcileMu sync.Mutex
	released    bool
	// paused has every container that this node may have frozen. A record is saved before the
	// freeze, and deleted only after the thaw.
	paused map[key]pauseRecord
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
// restarts. An empty list resumes all of them, except containers that were already
// paused.
//
// Replace does not block. The returned channel receives the result of the first
// attempt; failed attempts are retried.
func (s *Source) Replace(uid string, containers []string) <-chan error {
	p, done := s.pauser, make(chan error, 1)
	p.mu.Lock()
	p.requests[uid] = pauseRequest{slices.Clone(containers), append(p.requests[uid].waiters, done)}
	p.mu.Unlock()
	signal(p.wake)
	return done
}

// Release leaves the paused containers to the next Source with the same directory.
// Afterwards Replace has no effect and no result.
func (s *Source) Release() {
	p := s.pauser
	p.reconcileMu.Lock()
	defer p.reconcileMu.Unlock()
	p.released = true
	if err := p.awaitSaved(); err != nil {
		p.logger.Warn("the next process may get an outdated list of paused containers", "err", err)
	}
}

// ResumeAll resumes the containers that an earlier Source with the directory dir left
// paused. No Source may be using dir.
func ResumeAll(dir string, logger *slog.Logger) error {
	p, err := newPauser(Config{Dir: dir, Logger: logger}, nil)
	if err != nil {
		return err
	}
	return errors.Join(p.resume(slices.Collect(maps.Values(p.paused))), p.awaitSaved())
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
		requests: map[string]pauseRequest{}, paused: map[key]pauseRecord{},
	}
	if p.predecessor != nil {
		return p, nil
	}
	return p, p.load()
}

// setTargets tells p which containers there are, and has it check all pauses.
func (p *pauser) setTargets(targets map[target]*record) {
	p.mu.Lock()
	p.targets = targets
	p.mu.Unlock()
	signal(p.wake)
}

// run serves requests until ctx is done.
func (p *pauser) run(ctx context.Context) {
	backoff := retry.Backoff{Min: relistRetry, Max: maxPauseRetry}
	for {
		// The first iteration resumes containers left paused by a crash.
		var again <-chan time.Time
		done := p.reconcile(ctx)
		if done {
			backoff.Reset()
		} else {
			again = time.After(backoff.Next())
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

func (p *pauser) awaitSaved() error { return fsutil.AwaitSaved(filepath.Join(p.dir, pausedFile)) }

// acquirePauses takes over the pauses if the previous Source has just been released. It returns
// false while another process is responsible for them.
func (p *pauser) acquirePauses() bool {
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

// reconcile resumes and pauses containers as requested. It returns false if a pause or a
// resume must be retried.
func (p *pauser) reconcile(ctx context.Context) (done bool) {
	p.reconcileMu.Lock()
	defer p.reconcileMu.Unlock()
	if !p.acquirePauses() {
		return true
	}
	wanted, waiters := p.takeRequests()
	done = p.resumeUnwanted(wanted)
	failures := map[string]error{} // by pod UID
	for uid, records := range wanted {
		for _, r := range records {
			if err := p.pause(ctx, r); err != nil {
				p.logger.Error("cannot pause container; retrying", "container", r.String(), "err", err)
				failures[uid], done = fmt.Errorf("pause container %s: %w", r, err), false
			}
		}
	}
	p.gauge.Set(float64(len(p.paused)))
	answer(waiters, failures)
	return done
}

// takeRequests returns the containers to keep paused, and takes the channels that await a result.
// Both maps are by pod UID.
func (p *pauser) takeRequests() (wanted map[string][]pauseRecord, waiters map[string][]chan error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	wanted, waiters = map[string][]pauseRecord{}, map[string][]chan error{}
	for uid, req := range p.requests {
		waiters[uid] = req.waiters
		if len(req.containers) == 0 {
			delete(p.requests, uid)
			continue
		}
		p.requests[uid] = pauseRequest{containers: req.containers}
		for _, name := range req.containers {
			if r := p.targets[target{uid, name}]; r != nil && r.PID != 0 {
				wanted[uid] = append(wanted[uid], pauseRecord{key: r.key, PID: r.PID, Cgroups: r.Cgroups})
			}
		}
	}
	return wanted, waiters
}

// answer sends each pod's failure, or nil, to its waiters.
func answer(waiters map[string][]chan error, failures map[string]error) {
	for uid, channels := range waiters {
		for _, c := range channels {
			c <- failures[uid]
		}
	}
}

// resumeUnwanted returns false if it has to be called again.
func (p *pauser) resumeUnwanted(wanted map[string][]pauseRecord) (done bool) {
	kept := map[key]int{} // values are PIDs
	for _, records := range wanted {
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

// pause records and freezes r, unless it is already frozen. The record outlasts a failure, because
// the pause may have taken effect.
func (p *pauser) pause(ctx context.Context, r pauseRecord) error {
	if frozen, err := r.isFrozen(); frozen || err != nil {
		return err // another program's pause gets no record, so this node never ends it
	}
	p.paused[r.key] = r
	if err := errors.Join(p.save(), p.awaitSaved()); err != nil {
		delete(p.paused, r.key)
		_ = p.save() // supersedes the write that is still pending
		return err   // without its record, a crash would leave the container paused
	}
	ctx, cancel := context.WithTimeout(ctx, pauseTimeout)
	defer cancel()
	if err := r.freeze(ctx); err != nil {
		return err
	}
	p.logger.Info("container paused for a replace intercept", "container", r.String())
	return nil
}

// resumeAll resumes every container that this node paused.
func (p *pauser) resumeAll() {
	p.reconcileMu.Lock()
	defer p.reconcileMu.Unlock()
	if !p.acquirePauses() {
		return
	}
	_, waiters := p.takeRequests()
	if err := p.resume(slices.Collect(maps.Values(p.paused))); err != nil {
		p.logger.Error("containers remain paused until the node restarts", "containers", len(p.paused), "err", err)
	}
	p.gauge.Set(float64(len(p.paused)))
	answer(waiters, nil)
}
