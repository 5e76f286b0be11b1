// Package stepper runs an actor system step by step, for simulations.
package stepper

import (
	"cmp"
	"container/heap"
	"iter"
	"time"
)

// A Stepper implements actor.Stepper. The caller controls
// the clock and the order of steps; the same choices produce the same run. Workers
// must block only in actor.Await or Park.
//
// A step handles one message, fires one timer, or runs a worker until it blocks or
// returns. Steps execute only in Run. Groups are the exception: they run
// synchronously in their caller.
//
// A Stepper serves one System, and both must be used from a single goroutine.
// Workers are coroutines of that goroutine.
type Stepper struct {
	start time.Time
	past  time.Duration // since start
	skew  time.Duration

	ready  []func()
	timers timerHeap
	seq    uint64
	parked []*coroutine
	// current is the running coroutine, if any.
	current *coroutine
}

// New returns a Stepper whose clock is set to start.
func New(start time.Time) *Stepper { return &Stepper{start: start} }

// Reset restores the initial state. All actors must have stopped; Reset panics if a
// worker is still parked.
func (s *Stepper) Reset() {
	if len(s.parked) > 0 {
		panic("stepper: Reset called with parked workers")
	}
	*s = Stepper{start: s.start}
}

// coroutine is a worker running on a Stepper.
type coroutine struct {
	next  func() (struct{}, bool)
	yield func(struct{}) bool
	// ready reports whether the worker can resume.
	ready func() bool
}

// Elapsed returns the simulated time since the start.
func (s *Stepper) Elapsed() time.Duration { return s.past }

// SetElapsed advances the clock to d, but never moves it backward. Timers that
// become due fire only when their step is run.
func (s *Stepper) SetElapsed(d time.Duration) { s.past = max(s.past, d) }

// SetSkew sets the offset of the wall clock from start plus Elapsed.
func (s *Stepper) SetSkew(d time.Duration) { s.skew = d }

// NextTimer returns when the next timer is due, or false if none is pending.
func (s *Stepper) NextTimer() (time.Duration, bool) {
	for len(s.timers) > 0 && s.timers[0].f == nil {
		heap.Pop(&s.timers)
	}
	if len(s.timers) == 0 {
		return 0, false
	}
	return s.timers[0].at, true
}

// Runnable returns the number of steps that are ready to run.
func (s *Stepper) Runnable() int {
	for {
		at, ok := s.NextTimer()
		if !ok || at > s.past {
			break
		}
		t := heap.Pop(&s.timers).(*stepTimer)
		s.ready = append(s.ready, t.fire)
	}
	kept := s.parked[:0]
	for _, c := range s.parked {
		if c.ready() {
			s.ready = append(s.ready, func() { s.resume(c) })
		} else {
			kept = append(kept, c)
		}
	}
	clear(s.parked[len(kept):])
	s.parked = kept
	return len(s.ready)
}

// Run executes step i, which must be less than the latest result of Runnable. Steps
// are numbered in the order in which they became ready.
func (s *Stepper) Run(i int) {
	f := s.ready[i]
	n := copy(s.ready[i:], s.ready[i+1:])
	s.ready[i+n] = nil
	s.ready = s.ready[:i+n]
	f()
}

// Settle runs steps in FIFO order until none is ready. It does not advance the
// clock.
func (s *Stepper) Settle() {
	for s.Runnable() > 0 {
		s.Run(0)
	}
}

// Waiting returns the number of parked workers.
func (s *Stepper) Waiting() int { return len(s.parked) }

// Park suspends the calling worker until ready returns true. The function is
// polled, so it must be cheap and free of side effects.
func (s *Stepper) Park(ready func() bool) {
	c := s.current
	if c == nil {
		panic("stepper: Park called outside a worker")
	}
	if ready() {
		return
	}
	c.ready = ready
	c.yield(struct{}{})
}

func (s *Stepper) resume(c *coroutine) {
	before := s.current
	s.current = c
	_, more := c.next()
	s.current = before
	if more {
		s.parked = append(s.parked, c)
	}
}

// Now returns the simulated wall clock time.
func (s *Stepper) Now() time.Time { return s.start.Add(s.past + s.skew) }

// Jitter always returns the middle of its range.
func (s *Stepper) Jitter() float64 { return 0.5 }

// Isolate calls f.
func (s *Stepper) Isolate(f func()) { f() }

// Schedule makes f a step.
func (s *Stepper) Schedule(f func()) { s.ready = append(s.ready, f) }

// Go makes f a worker, whose start is a step.
func (s *Stepper) Go(f func()) {
	s.ready = append(s.ready, func() {
		c := &coroutine{}
		c.next, _ = iter.Pull(func(yield func(struct{}) bool) {
			c.yield = yield
			f()
		})
		s.resume(c)
	})
}

// AfterFunc makes f a step once d has elapsed.
func (s *Stepper) AfterFunc(d time.Duration, f func()) interface{ Stop() bool } {
	s.seq++
	t := &stepTimer{at: s.past + max(d, 0), seq: s.seq, f: f}
	heap.Push(&s.timers, t)
	return t
}

// stepTimer is a timer; f is nil once it has fired or was stopped.
type stepTimer struct {
	at  time.Duration
	seq uint64
	f   func()
}

// Stop reports whether it has kept the timer from firing.
func (t *stepTimer) Stop() bool {
	armed := t.f != nil
	t.f = nil
	return armed
}

func (t *stepTimer) fire() {
	if f := t.f; f != nil {
		t.f = nil
		f()
	}
}

// timerHeap orders timers by deadline, then by creation.
type timerHeap []*stepTimer

func (h timerHeap) Len() int { return len(h) }
func (h timerHeap) Less(i, j int) bool {
	return cmp.Or(cmp.Compare(h[i].at, h[j].at), cmp.Compare(h[i].seq, h[j].seq)) < 0
}
func (h timerHeap) Swap(i, j int) { h[i], h[j] = h[j], h[i] }
func (h *timerHeap) Push(x any)   { *h = append(*h, x.(*stepTimer)) }
func (h *timerHeap) Pop() any {
	old := *h
	t := old[len(old)-1]
	old[len(old)-1] = nil
	*h = old[:len(old)-1]
	return t
}
