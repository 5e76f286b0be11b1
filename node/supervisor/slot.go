//go:build linux

package supervisor

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"trivet/internal/sys/fsutil"
	"trivet/internal/timing/retry"
	"trivet/node/ipc"
)

// bugStableAfter replaces Policy.StableAfter for a process that a bug has ended. It outlasts the
// pause and the time that the watchdog needs to find a hang.
const bugStableAfter = time.Minute

// pidWait is how long a new process waits for its PID file, which is then right from the start unless the disk stalls.
const pidWait = 250 * time.Millisecond

// A slot keeps one process of a ChildSpec active. The traffic slot has a successor
// instead while it prepares to take over, and a retired process after it has handed over.
type slot struct {
	sup      *Supervisor
	spec     ChildSpec
	logger   *slog.Logger
	restarts *prometheus.CounterVec

	wake  chan struct{} // signaled when a child's state changes
	calls chan func()   // executed by run
	done  chan struct{} // closed when run returns

	// These fields belong to run.
	backoff      retry.Backoff
	crashes      ipc.Crashes      // for the next process
	restartTimer <-chan time.Time // non-nil while backing off
	retireTimer  <-chan time.Time // non-nil while the active process is retiring
	suspended    bool             // no process may start
	preparing    bool             // the active process belongs to another supervisor
	ownsPID      bool             // the PID file is this slot's to remove
	waiters      []func() bool    // called after each event until they return true

	// Only run writes these fields, so it reads them without locking.
	//
	// At most one of active and successor is set, and it is in children. The other children have
	// retired, and never become active again. While the slot is preparing, active is nil.
	// retireTimer is set only while there is an active process.
	mu                sync.Mutex
	children          []*child
	active, successor *child // may be nil
	failures          int
	lastExit          string
}

func newSlot(sup *Supervisor, spec ChildSpec) *slot {
	sl := &slot{
		sup: sup, spec: spec, logger: sup.cfg.Logger.With("child", spec.Name),
		wake: make(chan struct{}, 1), calls: make(chan func()), done: make(chan struct{}),
		backoff: retry.Backoff{Min: spec.Policy.RestartMin, Max: spec.Policy.RestartMax},
	}
	sl.registerMetrics(sup.cfg.Registry)
	return sl
}

// run supervises the slot's processes until ctx is done, and then stops them.
func (sl *slot) run(ctx context.Context) {
	// The kernel sends Policy.DeathSignal when the forking thread exits.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	defer close(sl.done)
	defer sl.stopAll()
	for ctx.Err() == nil {
		for _, c := range sl.allChildren() {
			if state := c.snapshot(); state.exited {
				sl.handleExit(c, state)
			}
		}
		if sl.active != nil && sl.active.snapshot().retired {
			sl.logger.Info("child process retired; draining connections", "pid", sl.active.proc.Pid)
			sl.setActive(nil)
		}
		vacant := sl.active == nil && sl.successor == nil
		if vacant && !sl.suspended && sl.restartTimer == nil {
			sl.launch()
		}
		sl.waiters = slices.DeleteFunc(sl.waiters, func(done func() bool) bool { return done() })
		select {
		case <-ctx.Done():
		case <-sl.wake:
		case f := <-sl.calls:
			f()
		case <-sl.restartTimer:
			sl.restartTimer = nil
		case <-sl.retireTimer:
			sl.retireTimer = nil
			sl.logger.Error("child process did not retire; killing it", "timeout", sl.spec.Policy.RetireTimeout)
			sl.active.kill()
		}
	}
}

// call runs f on the slot's goroutine and returns its result.
func (sl *slot) call(f func() error) error {
	result := make(chan error, 1)
	select {
	case sl.calls <- func() { result <- f() }:
		return <-result
	case <-sl.done:
		return ErrStopped
	}
}

// await blocks until cond, which runs on the slot's goroutine, is true.
func (sl *slot) await(ctx context.Context, cond func() bool) error {
	met := make(chan struct{})
	check := func() bool {
		if !cond() {
			return ctx.Err() != nil
		}
		close(met)
		return true
	}
	_ = sl.call(func() error { sl.waiters = append(sl.waiters, check); return nil }) // see sl.done below
	select {
	case <-met:
		return nil
	case <-sl.done:
		return ErrStopped
	case <-ctx.Done():
		return ctx.Err()
	}
}

// setSuspended stops the slot's processes and keeps them stopped, or lets them
// start again.
func (sl *slot) setSuspended(suspended bool) {
	_ = sl.call(func() error { // a stopped slot has no processes
		sl.suspended = suspended
		if suspended {
			sl.stopAll()
		}
		return nil
	})
}

func (sl *slot) activeChild() *child {
	sl.mu.Lock()
	defer sl.mu.Unlock()
	return sl.active
}

func (sl *slot) allChildren() []*child {
	sl.mu.Lock()
	defer sl.mu.Unlock()
	return slices.Clone(sl.children)
}

func (sl *slot) setActive(c *child) {
	sl.retireTimer = nil
	sl.mu.Lock()
	defer sl.mu.Unlock()
	sl.active, sl.successor = c, nil
}

func (sl *slot) removeChild(c *child) {
	sl.mu.Lock()
	defer sl.mu.Unlock()
	sl.children = slices.DeleteFunc(sl.children, func(other *child) bool { return other == c })
	if sl.active == c {
		sl.active = nil
	}
	if sl.successor == c {
		sl.successor = nil
	}
}

// launch starts a process, as the successor while the slot is preparing.
func (sl *slot) launch() {
	c, err := sl.startChild()
	if err != nil {
		sl.scheduleRestart(restartStart, err, "", "")
		return
	}
	sl.crashes = ipc.Crashes{}
	sl.mu.Lock()
	sl.children, sl.successor = append(sl.children, c), c
	sl.mu.Unlock()
	sl.logger.Info("child process started", "pid", c.proc.Pid, "successor", sl.preparing)
	if !sl.preparing {
		sl.activate(c)
	}
	go c.monitor()
}

func (sl *slot) activate(c *child) {
	sl.setActive(c)
	sl.ownsPID = true
	writing, done := context.WithTimeout(context.Background(), pidWait)
	defer done()
	_ = fsutil.Save(sl.pidFile(), func() error { // a node logs and retries a failure
		defer done()
		err := sl.writePID(c.proc.Pid)
		if err != nil {
			_ = os.Remove(sl.pidFile()) // it names an earlier process
		}
		return err
	})
	<-writing.Done()
}

func (sl *slot) handleExit(c *child, state childState) {
	wasActive, wasSuccessor := c == sl.active, c == sl.successor
	sl.removeChild(c)
	uptime := time.Since(c.started)
	if !wasActive && !wasSuccessor {
		sl.logger.Info("retired process exited", "pid", c.proc.Pid, "uptime", uptime.Round(time.Second), "status", state.err)
		return
	}
	// Only a process that exits soon after its start continues a crash loop.
	bug, stack := state.findBug()
	stableAfter := sl.spec.Policy.StableAfter
	if bug != "" {
		stableAfter = bugStableAfter
	}
	if uptime >= stableAfter {
		sl.backoff.Reset()
	} else {
		sl.crashes = c.crashes
	}
	if wasActive {
		sl.retireTimer = nil
		sl.removePID()
	}
	// In a hand-over, the ports must stay armed and the containers paused for the successor.
	if sl.suspended {
		sl.logger.Info("child process exited", "pid", c.proc.Pid, "status", state.err)
		return
	}
	// No process serves the stolen traffic now, so let it reach the applications.
	if wasActive && !state.retired && sl == sl.sup.traffic {
		sl.sup.failOpen()
	}
	sl.scheduleRestart(state.reason, state.err, bug, stack)
	sl.crashes.Process = c.id
}

// scheduleRestart records a failure. bug and stack are empty unless a bug was the cause.
func (sl *slot) scheduleRestart(reason string, err error, bug, stack string) {
	policy, logger, delay := sl.spec.Policy, sl.logger, sl.backoff.Next()
	crashes := ipc.Crashes{Count: sl.crashes.Count + 1, LastExit: cmp.Or(bug, err.Error()), Bug: bug != ""}
	if crashes.Bug {
		// Only a running process can tell the manager about the bug.
		delay = min(delay, policy.BugRestartMax)
	}
	if crashes.Bug && sl.crashes.Bug {
		crashes.Pause = policy.BugPause
	}
	if stack != "" {
		logger = logger.With("stack", stack)
	}
	logger.Error("child process failed; restarting", "reason", reason, "err", crashes.LastExit, "delay", delay)
	sl.restartTimer = time.After(delay)
	sl.restarts.WithLabelValues(reason).Inc()
	sl.crashes = crashes
	sl.mu.Lock()
	defer sl.mu.Unlock()
	sl.failures++
	sl.lastExit = crashes.LastExit
}

// stopAll terminates the slot's processes and waits for them.
func (sl *slot) stopAll() {
	defer func() {
		sl.removePID()
		_ = fsutil.AwaitSaved(sl.pidFile()) // the next supervisor may be about to write it
	}()
	for _, c := range sl.children {
		sl.logger.Info("stopping child process", "pid", c.proc.Pid)
		_ = c.proc.Signal(syscall.SIGTERM) // it may have exited already
	}
	timeout := time.After(sl.spec.Policy.StopTimeout)
	for {
		for _, c := range sl.allChildren() {
			if c.snapshot().exited {
				sl.removeChild(c)
			}
		}
		if len(sl.children) == 0 {
			return
		}
		select {
		case <-sl.wake:
		case <-timeout:
			for _, c := range sl.children {
				sl.logger.Error("child process did not stop; killing it", "pid", c.proc.Pid, "timeout", sl.spec.Policy.StopTimeout)
				c.kill()
			}
		}
	}
}

func (sl *slot) pidFile() string { return filepath.Join(sl.sup.cfg.StateDir, sl.spec.Name+".pid") }

// writePID replaces the PID file. It avoids fsutil.WriteFile: the file need not be
// durable.
func (sl *slot) writePID(pid int) error {
	tmp := sl.pidFile() + ".new"
	if err := os.WriteFile(tmp, fmt.Appendf(nil, "%d\n", pid), 0o644); err != nil {
		return err
	}
	return os.Rename(tmp, sl.pidFile())
}

func (sl *slot) removePID() {
	if !sl.ownsPID {
		return
	}
	sl.ownsPID = false
	_ = fsutil.Save(sl.pidFile(), func() error {
		_ = os.Remove(sl.pidFile()) // it may never have been written
		return nil
	})
}

// releasePID leaves the PID file for the next active process to replace, which may be another supervisor's.
// A removal happens in the background, so it could otherwise delete the file that names that process.
func (sl *slot) releasePID() {
	_ = sl.call(func() error { sl.ownsPID = false; return nil }) // a stopped slot has removed the file
	_ = fsutil.AwaitSaved(sl.pidFile())                          // a stalled disk must not prevent a hand-over
}
