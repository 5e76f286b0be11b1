package actor

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime"
	"runtime/pprof"
	"slices"
	"strings"
	"sync"
	"time"

	"trivet/internal/timing/tick"
)

// The watchdog counts its checks and not the time, so a pause of the process counts as one check.
const (
	// checkInterval falls on ticks at which every trivet process wakes anyway.
	checkInterval = time.Second
	// A check that runs more than maxLateness after its time shows that the process is short of CPU,
	// which may be all that keeps an actor from finishing. It counts as only lateWeight of a check.
	maxLateness = 50 * time.Millisecond
	lateWeight  = 0.1
)

// maxStackBytes bounds [BlockedError.Stack], so that it fits into one log record.
const maxStackBytes = 6 << 10

// labelKey is the pprof label that names the actor of a goroutine.
const labelKey = "actor"

// A delay is something that keeps an actor from its next message.
type delay struct {
	checks  float64 // how many may find no progress before the actor counts as blocked
	failure string
}

var (
	// Start, Handle and Stop take milliseconds.
	inCall = delay{checks: 5, failure: "it did not finish handling a message"}
	// Canceled workers may have to end a process or detach from the kernel.
	inRestart = delay{checks: 10, failure: "its restart waits for a worker that does not return"}
	// Many actors may be doing that at once, and no failure suggests a bug.
	inStop = delay{checks: 20, failure: "its stop waits for a worker that does not return"}
	// A step may make many calls to the kernel.
	inStep = delay{checks: 20, failure: "one of its workers is stuck"}
)

// A BlockedError describes an actor that makes no progress.
type BlockedError struct {
	// Actor is its dotted name.
	Actor string
	// Stack holds the stacks of the actor and then those of its workers, possibly truncated.
	Stack string

	delay delay
}

// Error names the actor, without the stack.
func (e *BlockedError) Error() string {
	return fmt.Sprintf("the actor %s %s: %s", e.Actor, wasBlocked, e.delay.failure)
}

// A Position identifies what an actor is busy with. It changes whenever the actor makes progress,
// and is the zero value while the actor is free to take a message or waits out a backoff.
type Position struct {
	delay   delay
	step    uint64
	workers int
}

// Position returns the actor's position, for callers that must notice a hang sooner than the watchdog.
func (r Ref[M]) Position() Position {
	r.cell.mb.mu.Lock()
	defer r.cell.mb.mu.Unlock()
	return r.cell.position()
}

// DescribeBlocked describes the actor, which its caller has found to stay at a position.
func (r Ref[M]) DescribeBlocked(at Position) *BlockedError { return r.cell.describeBlocked(at) }

// position implements Ref.Position. The caller must hold mb.mu.
func (c *core) position() Position {
	step := c.mb.step.Load()
	windingDown := c.cleaning || (step == 0 && c.mb.held != nil)
	switch {
	case windingDown && c.mb.failed:
		return Position{delay: inRestart, step: c.tree.restarts, workers: c.mb.workers}
	case windingDown && c.policy.OnExceed == FailOwner:
		return Position{} // the workers of a call may wait for the caller, and delay nobody else
	case windingDown:
		return Position{delay: inStop, workers: c.mb.workers}
	case step != 0:
		return Position{delay: inCall, step: step}
	}
	return Position{}
}

// readStacks returns a paragraph for each set of goroutines that share their addresses, labels and frames.
func readStacks() []string {
	var profile strings.Builder
	_ = pprof.Lookup("goroutine").WriteTo(&profile, 1) // a Builder does not fail
	return strings.Split(profile.String(), "\n\n")
}

func (c *core) describeBlocked(at Position) *BlockedError {
	label := fmt.Sprintf("%q:%q", labelKey, c.path())
	var own, workers []string
	for _, paragraph := range readStacks() {
		_, frames, found := strings.Cut(paragraph, label+"}\n")
		switch {
		case strings.Contains(frames, "(*mailbox).loop"), strings.Contains(frames, "actor.Step"):
			own = append(own, frames)
		case found:
			workers = append(workers, frames)
		}
	}
	stack := strings.Join(append(own, workers...), "\n\n")
	return &BlockedError{Actor: c.path(), Stack: shorten(stack, maxStackBytes), delay: at.delay}
}

// A watch is the watchdog's record of one actor.
type watch struct {
	core   *core
	labels context.Context
	listed bool // guarded by core.mb.mu; the watchdog has it in a list

	steps stepList // guarded by core.mb.mu

	// Only the watchdog's goroutine uses these fields.
	own, worker stall
}

// A stepList numbers the steps that are in progress.
type stepList struct {
	active []uint64 // oldest first
	last   uint64
}

func (l *stepList) begin() uint64 {
	l.last++
	l.active = append(l.active, l.last)
	return l.last
}

func (l *stepList) end(step uint64) {
	l.active = slices.DeleteFunc(l.active, func(s uint64) bool { return s == step })
}

func (l *stepList) oldest() Position {
	if len(l.active) == 0 {
		return Position{}
	}
	return Position{delay: inStep, step: l.active[0]}
}

// A stall counts the checks that have found the same position again.
type stall struct {
	position Position
	checks   float64
}

func (s *stall) observe(position Position, weight float64) {
	if position == s.position && position != (Position{}) {
		s.checks += weight
	} else {
		*s = stall{position: position}
	}
}

func (s *stall) isBlocked() bool { return s.checks > 0 && s.checks >= s.position.delay.checks }

// watchKey holds the *watch in the context of a worker.
type watchKey struct{}

// Step calls f, and has the watchdog count the actor as blocked if f does not return. ctx must derive
// from that of a worker, or f is not watched.
//
// A long-lived worker may wait for its next event forever, so the runtime cannot tell that it hangs. It
// should handle each event in a Step, which must not wait for another process or a disk.
func Step(ctx context.Context, f func()) {
	if w, _ := ctx.Value(watchKey{}).(*watch); w != nil {
		defer w.endStep(w.beginStep())
	}
	f()
}

func (w *watch) beginStep() uint64 {
	w.core.mb.mu.Lock()
	defer w.core.mb.mu.Unlock()
	w.enlist()
	return w.steps.begin()
}

func (w *watch) endStep(step uint64) {
	w.core.mb.mu.Lock()
	defer w.core.mb.mu.Unlock()
	w.steps.end(step)
}

func newWatch(c *core) *watch {
	return &watch{core: c, labels: pprof.WithLabels(context.Background(), pprof.Labels(labelKey, c.path()))}
}

// labelGoroutine names the actor in the profiles of the calling goroutine and of those that it
// starts. w may be nil.
func (w *watch) labelGoroutine() {
	if w != nil {
		pprof.SetGoroutineLabels(w.labels)
	}
}

// enlist has the actor checked until it is found idle. w may be nil. The caller must hold core.mb.mu.
func (w *watch) enlist() {
	if w == nil || w.listed {
		return
	}
	w.listed = true
	dog := w.core.system.watchdog
	dog.mu.Lock()
	defer dog.mu.Unlock()
	dog.added = append(dog.added, w)
}

// observe records a check of the given weight.
func (w *watch) observe(weight float64) (idle, newlyBlocked bool) {
	c := w.core
	c.mb.mu.Lock()
	defer c.mb.mu.Unlock()
	w.worker.observe(w.steps.oldest(), weight)
	w.own.observe(c.position(), weight)
	known := c.blocked
	c.blocked = w.isBlocked()
	w.listed = c.mb.running || c.mb.held != nil || len(w.steps.active) > 0
	return !w.listed, c.blocked && !known
}

func (w *watch) isBlocked() bool { return w.own.isBlocked() || w.worker.isBlocked() }

// A watchdog finds blocked actors. It looks only at the actors that have run since its last check, so
// idle actors cost nothing.
type watchdog struct {
	onBlocked func(*BlockedError)
	logger    *slog.Logger
	cancel    context.CancelFunc
	done      chan struct{}
	watches   []*watch // belongs to run until done is closed

	mu    sync.Mutex
	added []*watch // guarded by mu; at most one for each actor
}

func startWatchdog(onBlocked func(*BlockedError), logger *slog.Logger) *watchdog {
	ctx, cancel := context.WithCancel(context.Background())
	d := &watchdog{onBlocked: onBlocked, logger: logger, cancel: cancel, done: make(chan struct{})}
	go d.run(ctx)
	return d
}

// stop ends the checks, and reports whether the last one found a blocked actor.
func (d *watchdog) stop() (blocked bool) {
	d.cancel()
	<-d.done
	return slices.ContainsFunc(d.watches, (*watch).isBlocked)
}

func (d *watchdog) run(ctx context.Context) {
	defer close(d.done)
	for {
		due := time.Now().Add(tick.Until(checkInterval))
		if tick.Wait(ctx, checkInterval) != nil {
			return
		}
		if len(d.watches) > 0 {
			// A timer's goroutine runs ahead of the others. Wait in line, as an actor must.
			runtime.Gosched()
		}
		d.check(time.Since(due))
	}
}

// checkWeight returns how much a periodic check for a hang counts, from 0 to 1, if it runs lateness after
// its time. Adding up weights instead of time keeps a pause or a shortage of CPU from looking like a hang.
func checkWeight(lateness time.Duration) float64 {
	if lateness > maxLateness {
		return lateWeight
	}
	return 1
}

// RunChecks calls check once per interval until ctx is done. elapsed is the interval, or less if the check is late.
func RunChecks(ctx context.Context, interval time.Duration, check func(elapsed time.Duration)) {
	for {
		due := time.Now().Add(tick.Until(interval))
		if tick.Wait(ctx, interval) != nil {
			return
		}
		runtime.Gosched() // wait in line, as the checked work must
		check(time.Duration(checkWeight(time.Since(due)) * float64(interval)))
	}
}

func (d *watchdog) check(lateness time.Duration) {
	weight := checkWeight(lateness)
	d.mu.Lock()
	d.watches = append(d.watches, d.added...)
	d.added = nil
	d.mu.Unlock()

	// Thousands of actors can wait for one lock, and each report reads the stacks of all goroutines.
	// So report only one actor for each child of the root.
	var reported []string
	d.watches = slices.DeleteFunc(d.watches, func(w *watch) bool {
		idle, newlyBlocked := w.observe(weight)
		if !newlyBlocked {
			return idle
		}
		if tree, _, _ := strings.Cut(w.core.path(), "."); !slices.Contains(reported, tree) {
			reported = append(reported, tree)
			d.report(w)
		}
		return false
	})
}

func (d *watchdog) report(w *watch) {
	position := w.own.position
	if !w.own.isBlocked() {
		position = w.worker.position
	}
	blocked, cause := w.core.describeBlocked(position), errors.New(position.delay.failure)
	w.core.recordFailure(cause)
	w.core.recordProblem(wasBlocked, cause)
	w.core.logger().Error("actor is blocked", "err", cause, "stack", blocked.Stack)
	d.onBlocked(blocked)
}
