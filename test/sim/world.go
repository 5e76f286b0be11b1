//go:build linux

package sim

import (
	"fmt"
	"hash/fnv"
	"time"

	"trivet/internal/actor"
	"trivet/test/kit/stepper"
)

const (
	servers = 3
	// defaultChaos is the default for Options.Chaos.
	defaultChaos = 150 * time.Second
)

// epoch is when every run begins.
var epoch = time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)

// Simulator runs simulations. It reuses its actor systems, which can take longer to
// create than a run does. It is not safe for concurrent use.
type Simulator struct {
	steppers [servers]*stepper.Stepper
	systems  [servers]*actor.System
}

// New returns a Simulator.
func New() *Simulator {
	sim := &Simulator{}
	for i := range servers {
		sim.steppers[i] = stepper.New(epoch)
		sim.systems[i] = actor.NewSystem(actor.Options{Stepper: sim.steppers[i]})
		sim.steppers[i].Settle()
	}
	return sim
}

// world is the state of one run.
type world struct {
	Options
	// Random streams for scheduling, the network, faults and peer behavior.
	sched, net, faults, behavior rng

	now      time.Duration
	events   eventQueue
	servers  [servers]*server
	links    [servers][servers]*link
	peers    []*peer
	writers  []*configWriter
	watches  []*watcher
	nodes    []*node
	versions map[string]*version // by digest
	history  history
	trace    trace
	counts   Counts
	failure  string
	// stopped disables faults. quiet disables message loss and long delays.
	stopped, quiet bool
	cut            cut
	// operator is set once it has begun to rewrite the history, which is then no longer checked.
	operator *operator
	// witness, if not nil, has committed entries that the other servers have lost.
	witness *server
}

// Run runs one simulation.
func (sim *Simulator) Run(o Options) Result {
	o.Chaos = o.chaos()
	w := &world{
		Options: o, sched: newRNG(o.Seed, 1), net: newRNG(o.Seed, 2),
		faults: newRNG(o.Seed, 3), behavior: newRNG(o.Seed, 4),
		trace: trace{hash: fnv.New64a()},
	}
	w.history.init(w)
	for i := range servers {
		sim.steppers[i].Reset()
		w.servers[i] = newServer(w, i, sim.steppers[i], sim.systems[i])
	}
	for i := range servers {
		for j := range servers {
			w.links[i][j] = &link{w: w, from: w.servers[i], to: w.servers[j]}
		}
	}
	for _, s := range w.servers {
		s.start()
	}
	w.populate()
	w.populateModules()
	w.runPhases()
	w.shutdown()
	return Result{
		Seed: o.Seed, At: w.now, Failure: w.failure, Story: w.trace.story(), Hash: w.trace.hash.Sum64(),
		Counts: w.counts,
	}
}

// runPhases injects faults, checks convergence, kills all peers and checks that
// their sessions expire, and finally operates the cluster.
func (w *world) runPhases() {
	w.after(w.faults.between(0, time.Second), w.injectFault)
	if !w.runUntil(w.Chaos) {
		return
	}
	w.heal()
	if !w.checkLeaderStays() || !w.runUntilRest(w.Chaos+convergeTime) {
		return
	}
	w.checkConverged()
	for _, p := range w.peers {
		p.kill()
	}
	if w.runUntilRest(w.now + expireTime) {
		w.checkAllExpired()
		w.operate()
	}
}

// runUntil steps until end. It returns false if a violation or Options.until ended
// the run first.
func (w *world) runUntil(end time.Duration) bool {
	last := end
	if w.Options.until > 0 {
		last = min(end, w.Options.until)
	}
	for w.now < last && w.failure == "" {
		w.step(last)
	}
	return last == end && w.failure == ""
}

// step runs one random runnable action, or advances the clock if there is none.
func (w *world) step(end time.Duration) {
	w.events.collect(w.now)
	n := len(w.events.due)
	var runnable [servers]int
	for i, s := range w.servers {
		if s.alive && !s.paused {
			runnable[i] = s.stepper.Runnable()
			n += runnable[i]
		}
	}
	if n == 0 {
		w.advanceClock(w.nextTime(end))
		return
	}
	if !w.quiet && w.sched.oneIn(100) {
		w.advanceClock(w.now + w.sched.between(0, 3*time.Millisecond)) // simulate CPU contention
	}
	w.counts.Steps++
	k := w.sched.intN(n)
	if k < len(w.events.due) {
		if e := w.events.take(k); e != nil {
			e.do()
		}
		return
	}
	k -= len(w.events.due)
	for i, s := range w.servers {
		if k < runnable[i] {
			s.inActor = true
			s.stepper.Run(k)
			s.inActor = false
			return
		}
		k -= runnable[i]
	}
}

// nextTime returns the time of the next event or timer, at most end.
func (w *world) nextTime(end time.Duration) time.Duration {
	next := end
	if at, ok := w.events.next(); ok {
		next = min(next, at)
	}
	for _, s := range w.servers {
		if !s.alive || s.paused {
			continue
		}
		if at, ok := s.stepper.NextTimer(); ok {
			next = min(next, at)
		}
	}
	return max(next, w.now)
}

func (w *world) advanceClock(to time.Duration) {
	w.now = to
	for _, s := range w.servers {
		s.stepper.SetElapsed(to)
	}
}

// after runs do after d, independently of any server.
func (w *world) after(d time.Duration, do func()) {
	w.events.add(&event{at: w.now + d, do: do})
}

// tracef adds a line to the trace. Its arguments must be values that print alike in every process.
func (w *world) tracef(format string, args ...any) { w.trace.add(line{w.now, format, args, false}) }

// notef is tracef for a fault or a change of leader.
func (w *world) notef(format string, args ...any) { w.trace.add(line{w.now, format, args, true}) }

// failf records an invariant violation. The first one ends the run.
func (w *world) failf(format string, args ...any) {
	if w.failure == "" {
		w.failure = fmt.Sprintf("at %.3fs, ", w.now.Seconds()) + fmt.Sprintf(format, args...)
	}
}

// shutdown stops all actors so that the Simulator can be reused.
func (w *world) shutdown() {
	for _, s := range w.servers {
		s.stop()
	}
}
