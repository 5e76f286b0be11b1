package actor

import (
	"slices"
	"strings"
	"sync"
)

// A Loop lets the watchdog check code that a process needs, but that no actor owns, such as the
// goroutine that applies the Raft log. The zero value is ready to use, and is checked once it has been
// passed to [System.Watch]. It is safe for concurrent use.
type Loop struct {
	mu    sync.Mutex
	steps stepList // guarded by mu
}

// Step calls f, and has the watchdog count the loop as blocked if f does not return. f may wait
// for another process only with a timeout of a few seconds.
func (l *Loop) Step(f func()) {
	l.mu.Lock()
	step := l.steps.begin()
	l.mu.Unlock()
	defer func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.steps.end(step)
	}()
	f()
}

func (l *Loop) position() Position {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.steps.oldest()
}

// A loopWatch is the watchdog's record of one Loop.
type loopWatch struct {
	name  string
	loop  *Loop
	stall stall // guarded by watchdog.mu
}

// Watch has the watchdog check l until the system shuts down, and pass it to Options.OnBlocked when
// it blocks. name completes the phrase "the loop that". It does nothing if there is no watchdog.
func (s *System) Watch(name string, l *Loop) {
	if d := s.watchdog; d != nil {
		d.mu.Lock()
		defer d.mu.Unlock()
		d.loops = append(d.loops, &loopWatch{name: name, loop: l})
	}
}

// BlockedLoops returns the names of the loops that were blocked at the watchdog's latest check.
func (s *System) BlockedLoops() (names []string) {
	d := s.watchdog
	if d == nil {
		return nil
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, w := range d.loops {
		if w.stall.isBlocked() {
			names = append(names, w.name)
		}
	}
	return names
}

// observeLoops records a check of the given weight, and returns the names of the newly blocked loops.
func (d *watchdog) observeLoops(weight float64) (names []string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, w := range d.loops {
		known := w.stall.isBlocked()
		w.stall.observe(w.loop.position(), weight)
		if w.stall.isBlocked() && !known {
			names = append(names, w.name)
		}
	}
	return names
}

// reportLoop logs the stacks of all loops that are in a step. Others than the blocked one rarely
// are, unless they wait for it.
func (d *watchdog) reportLoop(name string) {
	stacks := slices.DeleteFunc(readStacks(), func(stack string) bool { return !strings.Contains(stack, "actor.(*Loop).Step") })
	blocked := &BlockedError{Loop: name, Stack: shorten(strings.Join(stacks, "\n\n"), maxStackBytes)}
	d.logger.Error("loop is blocked", "err", blocked, "stack", blocked.Stack)
	d.onBlocked(blocked)
}
