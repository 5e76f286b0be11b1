package actor

import (
	"context"
	"errors"
	"fmt"
	"runtime/pprof"
	"slices"
	"strings"
	"sync"
	"time"

	"trivet/internal/health"
	"trivet/internal/stringsx"
)

// checkInterval falls on ticks at which every trivet process wakes anyway.
const checkInterval = time.Second

// maxStackBytes bounds [HungError.Stack], so that it fits into one log record.
const maxStackBytes = 6 << 10

// The pprof labels that name the actor of a goroutine, and its worker or step.
const actorLabel, workerLabel = "actor", "worker"

// A delay is something that keeps an actor from its next message.
type delay struct {
	limit   time.Duration // for which it may last before the actor is hung
	failure string
}

var (
	// Start, Handle and Stop take milliseconds.
	inCall = delay{limit: 5 * time.Second, failure: "it did not finish handling a message"}
	// Canceled workers may have to end a process or detach from the kernel.
	inRestart = delay{limit: 10 * time.Second, failure: "its restart waits for a worker that does not return"}
	// Many actors may be doing that at once, and no failure suggests a bug.
	inStop = delay{limit: 20 * time.Second, failure: "its stop waits for a worker that does not return"}
)

// A HungError describes an actor that makes no progress.
type HungError struct {
	// Actor is its dotted name.
	Actor string
	// Stack holds the stack of what hangs and then those of the actor's other goroutines, possibly truncated.
	Stack string

	delay delay
}

// Error names the actor, without the stack.
func (e *HungError) Error() string {
	return fmt.Sprintf("the actor %s %s: %s", e.Actor, wasHung, e.delay.failure)
}

// A Position identifies what an actor is busy with. It changes whenever the actor makes progress,
// and is the zero value while the actor is free to take a message or waits out a backoff.
type Position struct {
	delay   delay
	step    uint64
	workers int
	worker  string // the name of a hung step
}

// Position returns the actor's position, for callers that must notice a hang sooner than the watchdog.
func (r Ref[M]) Position() Position {
	r.cell.mb.mu.Lock()
	defer r.cell.mb.mu.Unlock()
	return r.cell.position()
}

// DescribeHung describes the actor, which its caller has found to stay at a position.
func (r Ref[M]) DescribeHung(at Position) *HungError { return r.cell.describeHung(at) }

// position implements Ref.Position. The caller must hold mb.mu.
func (c *core) position() Position {
	step := c.mb.step.Load()
	windingDown := c.cleaning || (step == 0 && c.mb.held != nil)
	switch {
	case len(c.hungSteps) > 0:
		name := c.hungSteps[0].name
		return Position{delay: delay{failure: "it waits for work that does not end (" + name + ")"}, worker: name}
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

func (c *core) describeHung(at Position) *HungError {
	var profile strings.Builder
	_ = pprof.Lookup("goroutine").WriteTo(&profile, 1) // a Builder does not fail
	label := fmt.Sprintf("%q:%q", actorLabel, c.path())
	culprit := label + "}"
	if at.worker != "" {
		culprit = fmt.Sprintf("%s, %q:%q}", label, workerLabel, at.worker)
	}
	var first, others []string
	// Each paragraph has the goroutines that share their labels and frames.
	for paragraph := range strings.SplitSeq(profile.String(), "\n\n") {
		_, frames, _ := strings.Cut(paragraph, "}\n")
		switch {
		case strings.Contains(paragraph, culprit):
			first = append(first, frames)
		case strings.Contains(paragraph, label):
			others = append(others, frames)
		}
	}
	stack := strings.Join(append(first, others...), "\n\n")
	return &HungError{Actor: c.path(), Stack: stringsx.Truncate(stack, maxStackBytes), delay: at.delay}
}

// A watch is the watchdog's record of one actor.
type watch struct {
	core   *core
	labels context.Context
	listed bool // guarded by core.mb.mu; the watchdog has it in a list

	// Only the watchdog's goroutine uses these fields.
	position Position
	age      time.Duration // for which the checks have found that position
}

func newWatch(c *core) *watch {
	return &watch{core: c, labels: pprof.WithLabels(context.Background(), pprof.Labels(actorLabel, c.path()))}
}

// labelGoroutine names the actor in the profiles of the calling goroutine and of those that it
// starts. w may be nil.
func (w *watch) labelGoroutine() {
	if w != nil {
		pprof.SetGoroutineLabels(w.labels)
	}
}

// labelWorker is like labelGoroutine, and adds the name of a worker or step.
func (w *watch) labelWorker(name string) {
	if w != nil {
		pprof.SetGoroutineLabels(pprof.WithLabels(w.labels, pprof.Labels(workerLabel, name)))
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

// observe records a check.
func (w *watch) observe(elapsed time.Duration) (idle, newlyHung bool) {
	c := w.core
	c.mb.mu.Lock()
	defer c.mb.mu.Unlock()
	w.age += elapsed
	if position := c.position(); position != w.position {
		w.position, w.age = position, 0
	}
	known := c.hung
	c.hung = w.isHung()
	w.listed = c.mb.running || c.mb.held != nil || c.hung
	return !w.listed, c.hung && !known
}

func (w *watch) isHung() bool { return w.position != Position{} && w.age >= w.position.delay.limit }

// A watchdog finds hung actors. It looks only at the actors that have run since its last check, so
// idle actors cost nothing.
type watchdog struct {
	onHung  func(*HungError)
	cancel  context.CancelFunc
	done    chan struct{}
	watches []*watch // belongs to check until done is closed

	mu    sync.Mutex
	added []*watch // guarded by mu; at most one for each actor
}

func startWatchdog(onHung func(*HungError)) *watchdog {
	ctx, cancel := context.WithCancel(context.Background())
	d := &watchdog{onHung: onHung, cancel: cancel, done: make(chan struct{})}
	go func() {
		defer close(d.done)
		health.RunClock(ctx, checkInterval, d.check)
	}()
	return d
}

// stop ends the checks, and reports whether the last one found a hung actor.
func (d *watchdog) stop() (hung bool) {
	d.cancel()
	<-d.done
	return slices.ContainsFunc(d.watches, (*watch).isHung)
}

func (d *watchdog) check(elapsed time.Duration) {
	d.mu.Lock()
	d.watches = append(d.watches, d.added...)
	d.added = nil
	d.mu.Unlock()

	// Thousands of actors can wait for one lock, and each report reads the stacks of all goroutines.
	// So report only one actor for each child of the root.
	var reported []string
	d.watches = slices.DeleteFunc(d.watches, func(w *watch) bool {
		idle, newlyHung := w.observe(elapsed)
		if !newlyHung {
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
	hung, cause := w.core.describeHung(w.position), errors.New(w.position.delay.failure)
	w.core.recordFailure(cause)
	w.core.recordProblem(wasHung, cause)
	w.core.logger().Error("actor is hung", "err", cause, "stack", hung.Stack)
	d.onHung(hung)
}
