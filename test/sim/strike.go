//go:build linux

// This file strikes servers in the middle of the operator's operations.

package sim

import (
	"slices"
	"time"
)

const (
	// maxOutage is how long a write may take after a strike, while a quorum is up.
	maxOutage = 5 * time.Second
	// maxAbsence bounds the time until the next victim returns. It exceeds maxOutage, so that a return cannot hide an outage.
	maxAbsence = 7 * time.Second
	// momentsPerWrite is about how many moments one write has: its arrival at the leader, its commit, and on each
	// server its append and its application.
	momentsPerWrite = 2 + 2*servers
	// momentsPerRead counts a read's request to the leader, and the response.
	momentsPerRead = 2
)

// An operation is something that a strike can interrupt.
type operation int

const (
	opRestoreRunning operation = iota
	opRestoreNew
	opRecovery
	opJoin
	opSnapshot
	opLeaderChange
	opBackup
	opRotation
	opBundle
	numOperations
)

var operationNames = [numOperations]string{
	"a restore on running servers", "a restore on new servers", "a recovery", "a join", "a snapshot's transfer",
	"a change of leader", "a backup", "a key rotation", "a bundle's registration",
}

// A manner is a way to take a server away, and to bring it back.
type manner struct {
	name       string
	begin, end func(*server)
}

// A strike is one fault within an operation. A nil strike has not landed, and holds no server.
type strike struct {
	op operation
	// moments counts down to the landing. It is zero before the strike is aimed.
	moments int
	landed  bool
	// absent holds the victims that have not returned, in the order of their return.
	absent []*server
}

func (k *strike) hasLanded() bool { return k != nil && k.landed }

func (k *strike) holds(s *server) bool { return k != nil && slices.Contains(k.absent, s) }

// perform calls run, which must call aim. If the strike lands, perform checks the cluster and calls run again, as an
// operator does who cannot know whether the operation has happened.
func (o *operator) perform(op operation, run func()) {
	if o.isStopped() {
		return
	}
	k := &strike{op: op}
	o.strike = k
	run()
	o.awaitRest()
	o.interrupted = false
	if !k.landed {
		o.strike = nil
		return
	}
	o.await("the victims have returned", func() bool { return len(k.absent) == 0 })
	o.awaitWrites()
	o.strike = nil
	o.checkState()
	if !o.isStopped() {
		run()
		o.awaitRest()
	}
}

// aim picks one of the next moments for the strike. It misses if the operation ends before. A repetition is not struck.
func (o *operator) aim(moments int) {
	if o.strike != nil {
		o.strike.moments = 1 + o.rand.intN(moments)
	}
}

// countMoment marks a message or a log write that carries an operation forward. Heartbeats do not.
func (w *world) countMoment() {
	o := w.operator
	if o == nil || o.strike == nil || o.strike.moments == 0 {
		return
	}
	k := o.strike
	k.moments--
	if k.moments > 0 {
		return
	}
	// The caller is in the middle of a server's step, which no fault may split.
	w.after(0, func() {
		if o.strike == k {
			o.land(k)
		}
	})
}

// land takes the victims away, and schedules their return.
func (o *operator) land(k *strike) {
	manners := []manner{
		{"kills", (*server).crash, (*server).start},
		{"freezes", (*server).pause, (*server).resume},
		{"cuts off", (*server).isolate, (*server).reconnect},
	}
	w, m := o.w, manners[o.rand.intN(len(manners))]
	k.absent = o.pickVictims()
	k.landed, o.interrupted = true, true
	w.counts.Strikes[k.op]++
	var absence time.Duration
	for _, s := range k.absent {
		w.notef("a strike in %s %s %s", operationNames[k.op], m.name, s.name)
		m.begin(s)
		absence += w.maybeShorten(o.rand.between(time.Millisecond, maxAbsence))
		w.after(absence, func() {
			w.notef("%s returns", s.name)
			k.absent = k.absent[1:]
			m.end(s)
			o.checkOutage()
		})
	}
	o.checkOutage()
}

// pickVictims returns the leader, any one server, or all servers in a random order.
func (o *operator) pickVictims() []*server {
	up := o.shuffleServers()
	switch o.rand.intN(3) {
	case 0:
		return []*server{o.w.leaderOr(up[0])}
	case 1:
		return up[:1]
	default:
		return up
	}
}

// checkOutage starts a write if a quorum is up, and fails the run unless it is acknowledged in time.
func (o *operator) checkOutage() {
	voters := slices.DeleteFunc(o.shuffleServers(), func(s *server) bool { return s.log.joining })
	if len(voters) < o.w.quorum() {
		return
	}
	isAcknowledged := o.submitKey()
	o.w.after(maxOutage, func() {
		if !isAcknowledged() {
			o.w.failf("outage: a quorum has been up for %s, and has not acknowledged a write", maxOutage)
		}
	})
}
