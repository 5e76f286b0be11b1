package containerd

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"path/filepath"
	"slices"
	"time"

	"github.com/prometheus/procfs"

	"trivet/internal/config"
	"trivet/internal/retry"
	"trivet/internal/sys/cgroup"
)

const (
	// pauseTimeout limits pausing one container.
	pauseTimeout = 5 * time.Second
	// inheritGrace is the time that agents have to claim the previous Source's pauses.
	inheritGrace = 5 * time.Second
)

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
// restarts. An empty list resumes all of them, except those that were already
// paused.
//
// Replace does not block. The returned channel receives the result of the first
// attempt; failed attempts are retried.
func (s *Source) Replace(uid string, containers []string) <-chan error {
	done := make(chan error, 1)
	s.mu.Lock()
	w := s.requests[uid]
	if w == nil {
		w = &pauseRequest{}
		s.requests[uid] = w
	}
	w.containers, w.waiters = slices.Clone(containers), append(w.waiters, done)
	s.mu.Unlock()
	select {
	case s.requested <- struct{}{}:
	default: // already pending
	}
	return done
}

// Release leaves the paused containers to the next Source with the same directory.
// Afterwards Replace has no effect and no result.
func (s *Source) Release() {
	s.pauseMu.Lock()
	defer s.pauseMu.Unlock()
	s.released = true
}

// ResumeAll resumes the containers that an earlier Source with the directory dir left
// paused. No Source may be using dir.
func ResumeAll(dir string, logger *slog.Logger) (err error) {
	s := &Source{cfg: Config{Dir: dir, Logger: logger}, paused: map[key]pauseRecord{}}
	if err := s.loadPaused(); err != nil {
		return err
	}
	for _, p := range s.paused {
		err = errors.Join(err, s.resumeContainer(p))
	}
	return err
}

// Thaw lets the containers run that the Source with the directory dir has paused, and reports
// whether there may be any. It keeps their records, so that Source pauses them again at its next
// Reload. Failures are left to the next call.
func Thaw(dir string) bool {
	s := &Source{cfg: Config{Dir: dir}, paused: map[key]pauseRecord{}}
	err := s.loadPaused()
	for _, p := range s.paused {
		_ = p.thaw()
	}
	return err != nil || len(s.paused) > 0
}

func (p pauseRecord) thaw() error {
	freezer, err := cgroup.OpenFreezer(p.PID, p.Cgroups)
	if err != nil {
		return err
	}
	return errors.Join(freezer.Thaw(), freezer.Close())
}

// loadPaused reads the pause records of the previous Source.
func (s *Source) loadPaused() error {
	var records []pauseRecord
	if err := s.readStateFile(pausedFile, &records); err != nil {
		return fmt.Errorf("load paused containers: %w", err)
	}
	for _, p := range records {
		p.inherited = true
		s.paused[p.key] = p
	}
	return nil
}

// inheritPauses takes over the pauses if the previous Source has just been released.
func (s *Source) inheritPauses() {
	select {
	case <-s.predecessor:
		s.predecessor, s.inheritedUntil = nil, time.Now().Add(inheritGrace)
		if err := s.loadPaused(); err != nil {
			s.cfg.Logger.Error("containers may remain paused", "err", err)
		}
	default:
	}
}

// reconcilePauses pauses and resumes containers as requested, and reports whether
// all succeeded.
func (s *Source) reconcilePauses(ctx context.Context) (done bool) {
	s.pauseMu.Lock()
	defer s.pauseMu.Unlock()
	s.inheritPauses()
	if s.released || s.predecessor != nil {
		// Another process is in charge of the pauses.
		return true
	}
	waiters := map[string][]chan error{}
	wanted := map[key]string{} // values are pod UIDs
	s.mu.Lock()
	for uid, w := range s.requests {
		waiters[uid], w.waiters = w.waiters, nil
		for _, c := range w.containers {
			if r := s.targets[target{uid, c}]; r != nil && r.PID != 0 {
				wanted[r.key] = uid
			}
		}
		if len(w.containers) == 0 {
			delete(s.requests, uid)
		}
	}
	s.mu.Unlock()

	done = true
	for _, p := range slices.Collect(maps.Values(s.paused)) {
		if r := s.byKey[p.key]; wanted[p.key] != "" && r.PID == p.PID {
			p.inherited = false
			s.paused[p.key] = p
			continue
		}
		if p.inherited && time.Now().Before(s.inheritedUntil) { // its agent may yet claim it
			done = false
			continue
		}
		if err := s.resumeContainer(p); err != nil {
			s.cfg.Logger.Error("cannot resume container; retrying", "container", p.String(), "err", err)
			done = false
		}
	}
	failed := map[string]error{}
	for k, uid := range wanted {
		r := s.byKey[k]
		if err := s.pauseContainer(ctx, r); err != nil {
			s.cfg.Logger.Error("cannot pause container; retrying", "container", r.String(), "err", err)
			failed[uid], done = err, false
		}
	}
	s.metrics.paused.Set(float64(len(s.paused)))
	for uid, channels := range waiters {
		for _, c := range channels {
			c <- failed[uid]
		}
	}
	return done
}

// pauseContainer records and pauses r unless it is already paused.
//
// It freezes the cgroup itself. After a pause through containerd, the task would have a
// status that the CRI plug-in does not expect when it starts, and the kubelet would replace
// the container (containerd/containerd#11281).
func (s *Source) pauseContainer(ctx context.Context, r *record) error {
	freezer, err := cgroup.OpenFreezer(r.PID, r.Cgroups)
	if err != nil {
		return fmt.Errorf("pause container %s: %w", r, err)
	}
	defer freezer.Close()
	if frozen, err := freezer.IsFrozen(); frozen || err != nil {
		return err
	}
	s.paused[r.key] = pauseRecord{key: r.key, PID: r.PID, Cgroups: r.Cgroups}
	if err := s.savePaused(); err != nil {
		delete(s.paused, r.key)
		return err // without the record, a crash would leave it paused
	}
	ctx, cancel := context.WithTimeout(ctx, pauseTimeout)
	defer cancel()
	if err := freezeBetweenExecs(ctx, freezer, r); err != nil {
		// Keep the record: the pause may have taken effect.
		return fmt.Errorf("pause container %s: %w", r, err)
	}
	s.cfg.Logger.Info("container paused for a replace intercept", "container", r.String())
	return nil
}

// freezeBetweenExecs freezes r at a moment when runc is not starting a process in it. Frozen
// halfway, runc would block the shim, and with it the exec probes of the pod's other containers.
// A runc that starts later finds the container frozen and gives up.
func freezeBetweenExecs(ctx context.Context, freezer *cgroup.Freezer, r *record) error {
	backoff := retry.Backoff{Min: 10 * time.Millisecond, Max: 50 * time.Millisecond}
	for {
		if err := freezer.Freeze(ctx); err != nil {
			return err
		}
		starting, err := isStartingExec(r)
		if err == nil && !starting {
			return nil
		}
		if err := errors.Join(err, freezer.Thaw()); err != nil {
			return err
		}
		if err := backoff.Wait(ctx); err != nil {
			return fmt.Errorf("wait for an exec to start: %w", err)
		}
	}
}

// isStartingExec reports whether the shim of r is running "runc exec ID", which ends as soon
// as the new process has started.
func isStartingExec(r *record) (bool, error) {
	procs, err := procfs.AllProcs()
	if err != nil {
		return false, err
	}
	parents := map[int]int{}
	for _, p := range procs {
		if stat, err := p.Stat(); err == nil { // it may have exited
			parents[p.PID] = stat.PPID
		}
	}
	return slices.ContainsFunc(procs, func(p procfs.Proc) bool {
		if parents[p.PID] != parents[r.PID] || p.PID == r.PID {
			return false
		}
		args, _ := p.CmdLine()
		return slices.Contains(args, "exec") && args[len(args)-1] == r.ID
	}), nil
}

// resumeContainer resumes a container that this node paused and deletes its record.
func (s *Source) resumeContainer(p pauseRecord) error {
	// Without its process, the container has ended or restarted.
	if err := p.thaw(); err != nil && !errors.Is(err, cgroup.ErrNotInContainer) {
		return fmt.Errorf("resume container %s: %w", p, err)
	}
	s.cfg.Logger.Info("container resumed", "container", p.String())
	delete(s.paused, p.key)
	return s.savePaused()
}

// savePaused writes the pause records to disk.
func (s *Source) savePaused() error {
	if s.cfg.Dir == "" {
		return nil
	}
	records := slices.Collect(maps.Values(s.paused))
	if err := config.Save(filepath.Join(s.cfg.Dir, pausedFile), records, 0o600); err != nil {
		return fmt.Errorf("save paused containers: %w", err)
	}
	return nil
}

// resumeAll resumes every container that this node paused.
func (s *Source) resumeAll() {
	s.mu.Lock()
	for _, w := range s.requests {
		w.containers = nil
	}
	s.mu.Unlock()
	s.inheritPauses()
	s.inheritedUntil = time.Time{}
	if !s.reconcilePauses(context.Background()) {
		s.cfg.Logger.Error("containers remain paused until the node restarts", "containers", len(s.paused))
	}
}
