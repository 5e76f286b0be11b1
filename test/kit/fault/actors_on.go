//go:build chaos

package fault

import (
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/timing/tick"
)

// watchInterval is how soon a running process notices a new [ActorFault] or clock offset.
const watchInterval = 100 * time.Millisecond

// An armedFault is an ActorFault of this process, with the number of messages since it was set.
type armedFault struct {
	ActorFault
	messages atomic.Int64
}

// armed is nil without a fault. Actors read it instead of the file, because they must not block.
var armed atomic.Pointer[armedFault]

func init() { rearm() }

// rearm reads the fault file, and returns this process's actor fault if it is new.
func rearm() *armedFault {
	next := &armedFault{ActorFault: current().Actor}
	if !slices.Contains(os.Args, next.Process) {
		armed.Store(nil)
		return nil
	}
	if old := armed.Load(); old != nil && old.ActorFault == next.ActorFault {
		return nil
	}
	armed.Store(next)
	return next
}

// WatchActors follows the fault file, and calls interrupt when a fault is to hit a kind of actor at once.
func WatchActors(interrupt func(kind string)) {
	for os.Getenv("TRIVET_FAULTS") != "" {
		<-tick.After(watchInterval)
		if f := rearm(); f != nil && f.Message == 0 {
			interrupt(f.Kind)
		}
	}
}

// InActor is called by an actor before it starts and before each message or interruption.
func InActor(kind string, isMessage bool, startWorker func(func())) {
	f := armed.Load()
	if f == nil || f.Kind != kind {
		return
	}
	if f.Message > 0 && (!isMessage || f.messages.Add(1) < int64(f.Message)) {
		return
	}
	if first := f.mark(); !first && !f.Repeat {
		return
	}
	crash := func() { panic("planted in " + kind) }
	switch f.Effect {
	case Crash:
		crash()
	case CrashWorker:
		startWorker(crash)
	case Block:
		deadlock()
	case StickWorker:
		startWorker(deadlock)
		crash()
	}
}

// mark creates the marker, and reports whether it was missing. It waits on a mutex, as deadlock
// does, because package strict would fail the test for any other wait in an actor.
func (f *armedFault) mark() (first bool) {
	var done sync.Mutex
	done.Lock()
	go func() {
		defer done.Unlock()
		first = os.Mkdir(f.Marker, 0o700) == nil
	}()
	done.Lock()
	return first
}

func deadlock() {
	var mu sync.Mutex
	for {
		mu.Lock()
	}
}

// Route is called for each routed request. See [Faults.RoutePanic].
func Route() {
	if current().RoutePanic {
		panic("planted in routing")
	}
}
