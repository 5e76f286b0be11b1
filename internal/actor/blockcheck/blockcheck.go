// Package blockcheck detects code that blocks where it must not. The actor runtime
// uses it in tests.
//
// The evidence is always a stack, never a duration, so a function that is slow or
// starved of CPU is not reported. There are two sources:
//
//   - While a call to [Run] lasts, its stack is sampled. A sample may miss a wait of
//     less than a millisecond. In a testing/synctest bubble, samples follow the
//     bubble's clock: they find every wait for a later time, but no system call.
//   - Functions that may block call [Assert], which misses nothing.
//
// Waiting for a mutex, logging and spawning an actor do not count as blocking.
//
// A finding fails the test run, as package strict describes.
package blockcheck

import (
	"fmt"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/runtime/strict"
)

const (
	// firstSample is the age of a call at its first sample. The interval then doubles.
	firstSample = time.Millisecond
	// runFunction marks the stacks that must not block.
	runFunction = "trivet/internal/actor/blockcheck.Run"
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
	disabled atomic.Bool
)

// Enabled reports whether to use [Run], which is so in a test and in a process that a test has started.
func Enabled() bool { return strict.Enabled() && !disabled.Load() }

// Disable makes [Enabled] return false until restore is called. It is for benchmarks, which the check would
// distort, and for tests that block on purpose.
func Disable() (restore func()) {
	previous := disabled.Swap(true)
	return func() { disabled.Store(previous) }
}

// Run calls f, which must not block.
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

// Assert reports a finding if it is called within [Run]. In a process that does not
// use Run, it costs one atomic load.
func Assert() {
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
	strict.Fail(b.String())
}
