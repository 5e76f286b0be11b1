//go:build linux

package sim

import (
	"bytes"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	"trivet/actors"
	"trivet/cluster/auth/identity"
	"trivet/cluster/consensus/replica"
	"trivet/cluster/presence"
	"trivet/cluster/serverhealth"
	"trivet/fsm"
	"trivet/internal/actor"
	"trivet/internal/auth/pki"
	commandv1 "trivet/proto/trivet/command/v1"
	"trivet/test/kit/stepper"
)

// ringSize is small, so that watches fall behind it.
const ringSize = 64

// server is a simulated manager server. A crash loses the fields from raft on.
type server struct {
	w       *world
	i       int
	name    string
	stepper *stepper.Stepper
	system  *actor.System
	skew    time.Duration
	// lag bounds the time it takes to apply an entry.
	lag time.Duration
	// inActor is set during a step of an actor or a worker. Before buggyUntil, one in buggyOneIn of
	// their calls to the replicator panics.
	inActor    bool
	buggyUntil time.Duration
	buggyOneIn int
	sickness   serverhealth.Facts

	// isolated is set while a strike cuts the server off from all others.
	isolated bool

	alive, paused bool
	boot          int
	// waiting holds the events deferred during a pause.
	waiting []*event
	log     log

	raft
	machine *fsm.Machine
	// shadow replaces machine as the projector's source under LoseHints.
	shadow         *fsm.Machine
	audit          *fsm.Cursor // feeds the invariant checks
	batcher        *replica.Batcher
	flushScheduled bool
	ids            int
	gateway        gateway
	leadership     leadership
	condition      condition
	view           *presence.View
	streams        streamTable
	verifier       *identity.Verifier
	registered     bool // the state has had the server's row
}

func newServer(w *world, i int, st *stepper.Stepper, sys *actor.System) *server {
	s := &server{w: w, i: i, name: fmt.Sprint("server-", i+1), stepper: st, system: sys}
	s.log.id = s.name
	s.skew = w.faults.between(-time.Second, time.Second)
	st.SetSkew(s.skew)
	return s
}

func (s *server) identity() string { return "spiffe://sim/server/" + s.name }

// isRunning reports whether the given boot of the server is still up.
func (s *server) isRunning(boot int) bool { return s.alive && s.boot == boot }

// after runs do on the server after d, unless the server crashes first.
func (s *server) after(d time.Duration, do func()) {
	s.w.events.add(&event{at: s.w.now + d, server: s, boot: s.boot, do: do})
}

// recvFromPeer runs do after the network delay of a message from a peer.
func (s *server) recvFromPeer(usual time.Duration, do func()) {
	s.w.events.add(&event{at: s.w.now + s.w.delay(usual), server: s, boot: s.boot, peer: true, do: do})
}

// afterRandom is like after with a random delay of at most within.
func (s *server) afterRandom(within time.Duration, do func()) {
	s.after(s.w.sched.between(0, within+1), do)
}

// start boots the server from its persistent state.
func (s *server) start() {
	s.alive, s.paused = true, false
	s.raft = raft{lastContact: s.w.now, timeout: electionTimeout + s.w.sched.between(0, electionTimeout)}
	s.lag = time.Millisecond
	s.machine = fsm.New(fsm.Options{RingSize: ringSize})
	if s.w.Inject == LoseHints {
		s.shadow = fsm.New(fsm.Options{RingSize: ringSize})
	}
	s.audit = s.machine.Watch(0)
	if s.log.snapshot != nil {
		s.restore()
	}
	s.commit = s.applied
	s.batcher = replica.NewBatcher(func() (int64, *int64) { return s.wall(), new(int64(s.skew)) }, s.newID)
	s.flushScheduled = false
	s.gateway.reset(s)
	s.leadership, s.condition = leadership{s: s}, condition{}
	s.view = presence.NewView()
	s.streams = nil
	s.verifier = &identity.Verifier{Root: s.machine.Root, Source: pki.NewSource(nil)}
	s.w.connect(s)
	s.afterRandom(100*time.Millisecond, s.tick)
	s.register()
}

// crash kills the server. Only its persistent state survives.
func (s *server) crash() {
	s.w.notef("%s crashes, with its log at entry %d and %d applied", s.name, s.log.last(), s.applied)
	s.stop()
	s.boot++
	s.waiting = nil
	for _, o := range s.w.servers {
		if o != s {
			s.w.links[s.i][o.i].disconnect()
		}
	}
}

// wipe kills the server, and gives it an empty disk and a new ID.
func (s *server) wipe(id string) {
	if s.alive {
		s.crash()
	}
	s.log = log{id: id}
}

// stop stops the server's actors and workers.
func (s *server) stop() {
	if !s.alive {
		return
	}
	s.alive, s.paused, s.isLeader = false, false, false
	s.leadership.abandon()
	s.stepper.Settle()
	if n := s.stepper.Waiting(); n > 0 {
		s.w.failf("%s: leader leaked %d workers", s.name, n)
	}
}

// pause freezes the server and defers its events until resume.
func (s *server) pause() {
	s.w.counts.Pauses++
	s.w.notef("%s freezes", s.name)
	s.paused = true
}

func (s *server) resume() {
	if !s.paused {
		return
	}
	s.w.notef("%s resumes, with %d messages waiting", s.name, len(s.waiting))
	s.paused = false
	// Peer requests may be handled before any Raft message.
	first := s.w.sched.between(0, 20*time.Millisecond)
	for _, e := range s.waiting {
		e.at = s.w.now
		if !e.peer {
			e.at += first
		}
		s.w.events.add(e)
	}
	s.waiting = nil
}

// newID returns an ID that is unique across servers and boots.
func (s *server) newID() string {
	s.ids++
	return fmt.Sprintf("id-%d-%d-%d", s.i, s.boot, s.ids)
}

// apply applies e to the state machine and checks it against the history.
func (s *server) apply(i uint64, e entry) []*commandv1.Result {
	if e.data == nil {
		return nil
	}
	if s.w.Inject == LoseEntry && s.i == 1 && s.w.faults.oneIn(100) {
		return nil
	}
	decoded, mutated := new(commandv1.Entry), new(commandv1.Entry)
	for _, to := range []*commandv1.Entry{decoded, mutated} {
		if err := proto.Unmarshal(e.data, to); err != nil {
			s.w.failf("%s: decode entry %d: %v", s.name, i, err)
			return nil
		}
	}
	s.w.injectBug(mutated)
	before := s.machine.Root()
	results, err := s.machine.Apply(fsm.Position{Index: i, Term: e.term}, mutated)
	if err != nil {
		s.w.failf("%s: apply entry %d: %v", s.name, i, err)
		return nil
	}
	s.applyToShadow(i, e)
	if o := s.w.operator; o != nil {
		o.observe(s, decoded.Commands, results)
	} else {
		s.w.history.checkApplied(s, i, e.term, decoded.Commands, results, before, s.audit.Next())
	}
	return results
}

// restore loads the snapshot into the state machine.
func (s *server) restore() {
	if err := s.machine.Restore(bytes.NewReader(s.log.snapshot)); err != nil {
		s.w.failf("%s: restore: %v", s.name, err)
		return
	}
	if s.shadow != nil {
		if err := s.shadow.Restore(bytes.NewReader(s.log.snapshot)); err != nil {
			s.w.failf("%s: restore shadow: %v", s.name, err)
			return
		}
	}
	s.applied = s.log.snapIndex
	s.audit = s.machine.WatchFrom(s.machine.Root())
	if s.w.operator == nil {
		s.w.history.checkRestored(s)
	}
	s.notifyApplied()
}

// notifyApplied runs the waiters whose revision has been reached.
func (s *server) notifyApplied() { s.gateway.notifyApplied(s.machine.Root().Revision()) }

// propose queues cmds in the batcher.
func (s *server) propose(cmds []*commandv1.Command) (*replica.Proposal, error) {
	if !s.isLeader {
		return nil, replica.ErrNotLeader
	}
	p, err := s.batcher.Add(cmds)
	s.scheduleFlush()
	return p, err
}

// scheduleFlush schedules appending the queued batches to the log.
func (s *server) scheduleFlush() {
	if s.flushScheduled {
		return
	}
	s.flushScheduled = true
	within := time.Millisecond
	if !s.w.quiet && s.w.sched.oneIn(4) {
		within = 50 * time.Millisecond // the disk is busy with other entries
	}
	s.afterRandom(within, func() {
		s.flushScheduled = false
		if b := s.batcher.Next(); b != nil {
			s.append(b)
			s.scheduleFlush()
		}
	})
}

// finish completes b and replies to its proposers.
func (s *server) finish(b *replica.Batch, results []*commandv1.Result, err error) {
	s.batcher.Finish(b, results, err)
	s.scheduleFlush()
	s.gateway.completeProposals()
}

// wall returns the server's wall clock time in Unix nanoseconds.
func (s *server) wall() int64 { return epoch.Add(s.w.now + s.skew).UnixNano() }

// activeTree returns the actor tree that accepts keepalives, or nil if there is
// none.
func (s *server) activeTree() *actors.Leader {
	if s.leadership.listening {
		return s.leadership.tree
	}
	return nil
}
