//go:build linux

package sim

import (
	"time"

	"trivet/test/kit/strict"
)

// injectFault injects one temporary fault and schedules the next.
func (w *world) injectFault() {
	if w.stopped {
		return
	}
	// Occasionally leave a gap long enough for sessions to expire.
	next, long := w.faults.between(20*time.Millisecond, 4*time.Second), 30*time.Second
	if w.faults.oneIn(12) {
		next, long = w.faults.between(10*time.Second, 90*time.Second), time.Minute
	}
	if w.Inject == SkipLeaderCheck {
		w.pauseLeader()
		return
	}
	w.after(next, w.injectFault)
	if !w.reserveFault() {
		return
	}
	s := w.servers[w.faults.intN(servers)]
	if w.faults.oneIn(2) {
		s = w.leaderOr(s)
	}
	switch w.faults.intN(13) {
	case 0, 1:
		w.crash(s, w.maybeShorten(w.faults.between(50*time.Millisecond, 20*time.Second)))
	case 2, 3:
		w.pause(s, w.maybeShorten(w.faults.between(50*time.Millisecond, long)))
	case 4, 5:
		w.partition(s, w.maybeShorten(w.faults.between(50*time.Millisecond, 15*time.Second)))
	case 6:
		w.slowApply(s, w.maybeShorten(w.faults.between(time.Second, 10*time.Second)))
	case 7:
		w.transfer(s)
	case 8, 9:
		w.flap(s)
	case 10, 11:
		w.crashActors(w.leaderOr(s), w.maybeShorten(w.faults.between(time.Second, long)))
	case 12:
		w.sicken(s, w.maybeShorten(w.faults.between(time.Second, long)))
	}
}

// reserveFault reports whether another fault is allowed and, if so, counts it.
func (w *world) reserveFault() bool {
	if w.stopped || w.Faults < 0 || (w.Faults > 0 && w.counts.Faults >= w.Faults) {
		return false
	}
	w.counts.Faults++
	return true
}

// maybeDisrupt schedules an imminent fault on leader s with probability 1/oneIn.
// Callers use it to hit narrow windows, such as just after a proposal.
func (w *world) maybeDisrupt(s *server, oneIn int) {
	if w.Inject == SkipLeaderCheck || !w.faults.oneIn(oneIn) || !w.reserveFault() {
		return
	}
	s.afterRandom(2*time.Millisecond, func() {
		switch w.faults.intN(5) {
		case 0:
			w.crash(s, w.maybeShorten(w.faults.between(50*time.Millisecond, 10*time.Second)))
		case 1:
			w.pause(s, w.maybeShorten(w.faults.between(50*time.Millisecond, 10*time.Second)))
		case 2:
			w.partition(s, w.maybeShorten(w.faults.between(50*time.Millisecond, 10*time.Second)))
		default:
			w.flap(s)
		}
	})
}

// maybeCrash crashes s briefly with probability 1/oneIn.
func (w *world) maybeCrash(s *server, oneIn int) {
	if w.Inject != SkipLeaderCheck && w.faults.oneIn(oneIn) && w.reserveFault() {
		s.afterRandom(500*time.Millisecond, func() { w.crash(s, w.faults.between(0, 200*time.Millisecond)) })
	}
}

// maybeShorten returns d or d/10 with equal probability.
func (w *world) maybeShorten(d time.Duration) time.Duration {
	if w.faults.oneIn(2) {
		return d / 10
	}
	return d
}

// pauseLeader schedules the only fault of a SkipLeaderCheck run: one long pause,
// during which peers keep sending keepalives to the paused leader.
func (w *world) pauseLeader() {
	w.after(10*time.Second, func() {
		if w.reserveFault() {
			w.pause(w.leaderOr(w.servers[0]), w.faults.between(30*time.Second, 50*time.Second))
		}
	})
}

// leaderOr returns a running server that considers itself leader, or else s.
func (w *world) leaderOr(s *server) *server {
	for _, o := range w.servers {
		if o.alive && o.isLeader && !o.paused {
			return o
		}
	}
	return s
}

func (w *world) crash(s *server, d time.Duration) {
	if !s.alive {
		return
	}
	s.crash()
	w.after(d, func() {
		if !s.alive {
			w.counts.Restarts++
			w.notef("%s restarts, with its log at entry %d and a snapshot at %d", s.name, s.log.last(), s.log.snapIndex)
			s.start()
		}
	})
}

func (w *world) pause(s *server, d time.Duration) {
	if !s.alive || s.paused {
		return
	}
	s.pause()
	boot := s.boot
	w.after(d, func() {
		if s.isRunning(boot) {
			s.resume()
		}
	})
}

// partition isolates s for d: completely, in one direction, or from one server.
func (w *world) partition(s *server, d time.Duration) {
	w.counts.Partitions++
	kind, other := w.faults.intN(4), w.faults.intN(servers)
	kinds := []string{"is cut off", "hears no other server", "reaches no other server", "is cut off from " + w.servers[other].name}
	w.notef("%s %s", s.name, kinds[kind])
	for o := range servers {
		if o == s.i || (kind == 3 && o != other) {
			continue
		}
		if kind != 1 {
			w.cut[s.i][o] = true
		}
		if kind != 2 {
			w.cut[o][s.i] = true
		}
	}
	w.after(d, func() {
		w.notef("%s is connected again", s.name)
		for o := range servers {
			w.cut[s.i][o], w.cut[o][s.i] = false, false
		}
	})
}

// slowApply makes s apply entries slowly for d.
func (w *world) slowApply(s *server, d time.Duration) {
	s.lag = w.faults.between(50*time.Millisecond, time.Second)
	w.after(d, func() { s.lag = time.Millisecond })
}

// crashActors makes the actors and workers of s panic for d: now and then, or so often that they
// exhaust their restarts.
func (w *world) crashActors(s *server, d time.Duration) {
	s.buggyUntil, s.buggyOneIn = w.now+d, 1<<w.faults.intN(4)
	w.notef("the actors of %s panic in one of %d calls for %s", s.name, s.buggyOneIn, d.Round(time.Millisecond))
}

// maybePanic crashes the calling actor or worker, as crashActors has arranged.
func (s *server) maybePanic() {
	if w := s.w; s.inActor && !w.stopped && w.now < s.buggyUntil && w.faults.oneIn(s.buggyOneIn) {
		w.counts.ActorCrashes++
		w.tracef("an actor of %s panics", s.name)
		panic(strict.Planted)
	}
}

// transfer makes s start an election even if the leader is healthy.
func (w *world) transfer(s *server) {
	if s.alive && !s.paused && !s.isLeader {
		s.elect()
	}
}

// flap makes a leader step down and run for election before its actors notice.
func (w *world) flap(s *server) {
	if !s.alive || s.paused || !s.isLeader {
		return
	}
	for i := range 1 + w.faults.intN(3) {
		w.after(time.Duration(i)*w.faults.between(0, 20*time.Millisecond), func() {
			if s.alive && !s.paused && s.isLeader {
				s.stepDown()
				s.elect()
			}
		})
	}
}

// heal ends all faults, except for one that all servers share.
func (w *world) heal() {
	w.stopped, w.quiet = true, true
	w.notef("the faults end")
	w.cut = cut{}
	w.sickenAll()
	for _, s := range w.servers {
		s.lag = time.Millisecond
		if !s.alive {
			w.counts.Restarts++
			s.start()
		}
		s.resume()
	}
	for _, p := range w.peers {
		p.settle()
	}
}
