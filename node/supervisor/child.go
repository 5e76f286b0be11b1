//go:build linux

package supervisor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/google/uuid"

	"trivet/internal/health"
	"trivet/node/ipc"
)

// checksPerTimeout is how many times per HeartbeatTimeout the heartbeat of a silent child is checked.
const checksPerTimeout = 20

// A child is one running process. It implements ipc.Handler.
type child struct {
	slot     *slot
	id       string // unique among the node's processes
	proc     *os.Process
	server   *ipc.Server
	started  time.Time
	crashes  ipc.Crashes               // of its predecessors
	lastBeat atomic.Pointer[time.Time] // latest heartbeat message, or nil
	exit     chan error                // receives the exit status, which is never nil

	mu    sync.Mutex
	state childState // guarded by mu
}

// childState records the events that a slot reacts to.
type childState struct {
	welcomed bool // the handshake has begun

	exited bool
	reason string // restartExit or restartHang
	err    error
	// bug and stack are the latest report.
	bug   health.Check
	stack string

	// Only traffic processes set these fields.
	status  ipc.Status
	ready   bool // able to replace the active process
	retired bool // no longer accepting
}

// panicStatus is the exit status of a Go program that panics.
const panicStatus = 2

// findBug returns the bug that has ended the process. cause is empty if something else has.
func (s childState) findBug() (cause, stack string) {
	if s.bug.Level == health.Critical || s.reason == restartHang {
		return s.bug.Message, s.stack
	}
	if exit, ok := errors.AsType[*exec.ExitError](s.err); ok && exit.ExitCode() == panicStatus && s.welcomed {
		return "it panicked", ""
	}
	return "", ""
}

// startChild starts a process. The caller must run its monitor.
func (sl *slot) startChild() (*child, error) {
	server, socket, err := ipc.Pair()
	if err != nil {
		return nil, err
	}
	defer socket.Close()
	cmd := sl.spec.Command()
	cmd.ExtraFiles = []*os.File{socket}
	// A separate process group keeps terminal signals away from the child.
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: sl.spec.Policy.DeathSignal}
	if err := cmd.Start(); err != nil {
		server.Close()
		return nil, fmt.Errorf("start %s process: %w", sl.spec.Name, err)
	}
	c := &child{
		slot: sl, id: uuid.NewString(), proc: cmd.Process, server: server,
		started: time.Now(), crashes: sl.crashes, exit: make(chan error, 1),
	}
	go func() { c.exit <- cmp.Or(cmd.Wait(), errors.New("exit status 0")) }()
	return c, nil
}

func (c *child) snapshot() childState {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.state
}

// update changes the state and wakes the slot.
func (c *child) update(f func(*childState)) {
	c.mu.Lock()
	f(&c.state)
	c.mu.Unlock()
	select {
	case c.slot.wake <- struct{}{}:
	default:
	}
}

// monitor serves the child's IPC socket and watches it until it exits.
func (c *child) monitor() {
	var handler ipc.Handler = c
	if c.slot == c.slot.sup.traffic {
		handler = trafficChild{c}
	}
	ctx, cancel := context.WithCancel(context.Background())
	served := make(chan error, 1)
	var wg sync.WaitGroup
	wg.Go(func() { served <- c.server.Serve(ctx, handler) })
	reason, err := c.watch(served)
	cancel()
	c.server.Close()
	wg.Wait()
	c.update(func(s *childState) { s.exited, s.reason, s.err = true, reason, err })
}

// watch waits for the process to exit, and kills it if it hangs or violates the
// protocol. served receives the result of ipc.Server.Serve.
func (c *child) watch(served <-chan error) (reason string, err error) {
	policy := c.slot.spec.Policy
	tick := time.NewTicker(policy.HeartbeatTimeout / checksPerTimeout)
	defer tick.Stop()
	check := heartbeatCheck{child: c, tick: tick}
	for {
		select {
		case err := <-c.exit:
			return restartExit, err
		case err := <-served:
			if err != nil {
				return restartExit, c.killAndWait(err)
			}
			// The child has closed its socket, so it should be about to exit.
			select {
			case err := <-c.exit:
				return restartExit, err
			case <-time.After(policy.HeartbeatTimeout):
				return restartExit, c.killAndWait(errors.New("closed its socket without exiting"))
			}
		case due := <-tick.C:
			if check.findHang(time.Since(due)) {
				return restartHang, c.killAndWait(errors.New("heartbeat timeout"))
			}
		}
	}
}

// A heartbeatCheck is the state of the periodic check of a child's heartbeat.
type heartbeatCheck struct {
	child  *child
	tick   *time.Ticker
	silent silence
	// wasAlive is set from the first heartbeat, and warned once the current silence has been logged.
	wasAlive, warned bool
	// thawed is set if the child's paused containers have been resumed since it was last alive.
	thawed bool
}

// findHang runs one check and schedules the next. It reports whether the child must be killed.
func (h *heartbeatCheck) findHang(lateness time.Duration) bool {
	c, policy := h.child, h.child.slot.spec.Policy
	timeout := policy.HeartbeatTimeout
	// Start to observe before the timeout, so that a hung process is killed on time.
	if c.hasBeatWithin(timeout / 4) {
		h.silent, h.warned = silence{}, false
		h.tick.Reset(timeout / 4)
	} else {
		h.tick.Reset(timeout / checksPerTimeout)
		state, cpu := readSchedule(c.proc.Pid)
		h.silent.observe(state, cpu, health.Discount(timeout/checksPerTimeout, lateness), timeout)
	}
	isAlive := c.isAlive()
	if isAlive && h.thawed {
		_ = c.proc.Signal(syscall.SIGHUP) // it inspects its containers and pauses them again
		h.thawed = false
	}
	h.wasAlive = h.wasAlive || isAlive
	// Until its first heartbeat, a child has the longer start timeout.
	isStarting := !h.wasAlive && time.Since(c.started) < policy.StartTimeout
	state := h.silent.decide(!isAlive && !isStarting, timeout)
	if state == health.Stalled {
		if !h.warned {
			c.slot.logger.Warn("child process has missed its heartbeat while it waits for a CPU or a disk; keeping it", "pid", c.proc.Pid)
		}
		h.warned = true
		h.thawed = c.thawContainers() || h.thawed
	}
	return state == health.Hung
}

// thawContainers lets paused applications serve the connections that the kernel gives them
// while the heartbeat is stale. It reports whether there are any.
func (c *child) thawContainers() bool {
	sup := c.slot.sup
	return sup.traffic.activeChild() == c && sup.cfg.OnTrafficSlow != nil && sup.cfg.OnTrafficSlow()
}

// heartbeatAge returns the age of the last heartbeat, and false if there was none.
// With sk_lookup, the active traffic process uses the shared map instead of messages.
func (c *child) heartbeatAge() (time.Duration, bool) {
	if sup := c.slot.sup; sup.pods.beat != nil && sup.traffic.activeChild() == c {
		age, ok, err := sup.pods.beat.Age()
		return age, ok && err == nil
	}
	if last := c.lastBeat.Load(); last != nil {
		return time.Since(*last), true
	}
	return 0, false
}

// hasBeatWithin reports whether the heartbeat is at most d old and not left over from
// an earlier process.
func (c *child) hasBeatWithin(d time.Duration) bool {
	age, ok := c.heartbeatAge()
	return ok && age <= time.Since(c.started) && age <= d
}

// isAlive reports whether the heartbeat is fresh.
func (c *child) isAlive() bool { return c.hasBeatWithin(c.slot.spec.Policy.HeartbeatTimeout) }

func (c *child) kill() { _ = c.proc.Kill() }

// killAndWait kills the process and returns cause together with the exit status.
func (c *child) killAndWait(cause error) error {
	c.slot.logger.Error("killing child process", "pid", c.proc.Pid, "err", cause)
	c.kill()
	for {
		select {
		case status := <-c.exit:
			return fmt.Errorf("%w (%w)", cause, status)
		case <-time.After(c.slot.spec.Policy.HeartbeatTimeout):
		}
		// A thread cannot exit while it waits for a stalled disk, but it runs no more code either.
		if state, _ := readSchedule(c.proc.Pid); state == exiting {
			return fmt.Errorf("%w (killed, and still exiting)", cause)
		}
	}
}

func (c *child) Welcome() (ipc.Welcome, *os.File, error) {
	c.update(func(s *childState) { s.welcomed = true })
	return ipc.Welcome{BootID: c.slot.sup.bootID, Settings: c.slot.sup.cfg.Settings, Crashes: c.crashes}, nil, nil
}

func (c *child) Heartbeat() {
	now := time.Now()
	c.lastBeat.Store(&now)
}

func (c *child) ReportBug(bug health.Check, stack string) {
	c.update(func(s *childState) {
		if s.bug.Level != health.Critical { // the first cause is the real one
			s.bug, s.stack = bug, stack
		}
	})
	if bug.Level == health.Critical {
		// A graceful stop would wait for the very actor that has failed.
		c.kill()
	}
}

func (c *child) Processes(ctx context.Context) []ipc.Process { return c.slot.sup.Processes(ctx) }
