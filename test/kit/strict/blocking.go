package strict

import (
	"fmt"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/runtime/bughook"
)

const (
	// firstSample is the age of a call at its first sample. The interval then doubles.
	firstSample = time.Millisecond
	// runFunction marks the stacks that must not block.
	runFunction = "trivet/test/kit/strict.Run"
)

// waits lists the functions in which a parked goroutine counts as blocked.
var waits = []string{
	"runtime.chanrecv", "runtime.chansend", "runtime.selectgo", "runtime.block", "runtime.netpollblock",
	"time.Sleep", "sync.(*Cond).Wait", "sync.(*WaitGroup).Wait",
}

// exempt lists prefixes of the functions that may block.
var exempt = []string{
	"log/slog.",
	"crypto/rand.",                        // getrandom(2) does not wait once the system has booted
	"runtime.gcStart",                     // any allocation may wait for the collector's workers to start
	"trivet/internal/actor.(*core).adopt", // waits for a group, which runs no user code
}

var (
	running  atomic.Int64 // calls to Run in progress
	sampling sync.Mutex   // held while a sample is taken
)

// AllowBlocking exempts the actor systems that are created before restore is called. It is for benchmarks,
// which the check would distort, and for tests that block on purpose. It is not safe for parallel tests.
func AllowBlocking() (restore func()) {
	previous := bughook.RunNonblocking
	bughook.RunNonblocking = func(f func()) { f() }
	return func() { bughook.RunNonblocking = previous }
}

// Run calls f, and fails the test run if f blocks. Waiting for a mutex, logging and spawning an actor
// do not count as blocking.
//
// The evidence is always a stack, never a duration, so a function that is slow or
// starved of CPU is not reported. There are two sources:
//
//   - While f runs, its stack is sampled. A sample may miss a wait of
//     less than a millisecond. In a testing/synctest bubble, samples follow the
//     bubble's clock: they find every wait for a later time, but no system call.
//   - Functions that may block call [bughook.MayBlock], which misses nothing.
func Run(f func()) {
	var done atomic.Bool
	timer := sampleUntil(&done, firstSample)
	running.Add(1)
	defer func() {
		running.Add(-1)
		done.Store(true)
		timer.Stop()
	}()
	f()
}

// checkCaller reports a finding if it is called within [Run].
func checkCaller() {
	if running.Load() == 0 {
		return
	}
	var pcs [64]uintptr
	n := runtime.Callers(2, pcs[:])
	report(framesInRun(pcs[:n]))
}

func sampleUntil(done *atomic.Bool, delay time.Duration) *time.Timer {
	return time.AfterFunc(delay, func() {
		if !done.Load() {
			sample()
			sampleUntil(done, 2*delay)
		}
	})
}

// sample reports every goroutine that is blocked within Run.
func sample() {
	// One sample covers all calls, so a stall of many must not take one for each.
	if !sampling.TryLock() {
		return
	}
	defer sampling.Unlock()
	// Leave room for goroutines that start meanwhile. If there are more, the next
	// sample tries again.
	records := make([]runtime.StackRecord, 2*runtime.NumGoroutine())
	n, ok := runtime.GoroutineProfile(records)
	if !ok {
		return
	}
	for _, r := range records[:n] {
		if frames := framesInRun(r.Stack()); isBlocked(frames) {
			report(frames)
		}
	}
}

// framesInRun returns the frames that Run has called, innermost first. It returns
// nil if the stack is not within Run or is exempt.
func framesInRun(pcs []uintptr) []runtime.Frame {
	var frames []runtime.Frame
	for stack, more := runtime.CallersFrames(pcs), true; more; {
		var f runtime.Frame
		f, more = stack.Next()
		if f.Function == runFunction {
			return frames
		}
		if slices.ContainsFunc(exempt, func(prefix string) bool { return strings.HasPrefix(f.Function, prefix) }) {
			return nil
		}
		frames = append(frames, f)
	}
	return nil
}

// isBlocked reports whether a sampled goroutine is in a system call or one of waits.
func isBlocked(frames []runtime.Frame) bool {
	return slices.ContainsFunc(frames, func(f runtime.Frame) bool {
		// A select with a default case enters the same functions, but never parks.
		parked := frames[0].Function == "runtime.gopark" && slices.Contains(waits, f.Function)
		return parked || strings.HasPrefix(f.Function, "syscall.Syscall")
	})
}

// report reports that the stack in frames blocks, unless it is empty.
func report(frames []runtime.Frame) {
	if len(frames) == 0 {
		return
	}
	var b strings.Builder
	b.WriteString("an actor blocks in Start, Handle or Stop; move this call to a worker:\n")
	for _, f := range frames {
		fmt.Fprintf(&b, "%s\n\t%s:%d\n", f.Function, f.File, f.Line)
	}
	fail(b.String())
}
