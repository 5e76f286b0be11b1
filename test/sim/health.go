//go:build linux

package sim

import (
	"time"

	"trivet/cluster/serverhealth"
	"trivet/internal/actor"
	"trivet/internal/health"
)

// A sickness is a fault that shows only in a server's facts.
type sickness struct {
	name  string
	facts serverhealth.Facts
}

var sicknesses = []sickness{
	{"a full disk", serverhealth.Facts{DiskFull: true}},
	{"a slow disk", serverhealth.Facts{MeanWrite: 600 * time.Millisecond, LastWrite: 600 * time.Millisecond}},
	{"a clock that is off", serverhealth.Facts{ClockSkew: 5 * time.Second}},
	{"a port that the others cannot reach", serverhealth.Facts{Unreachable: true}},
}

// condition is the volatile state of a server's health.
type condition struct {
	history serverhealth.History
	// decided is the time of the last decision, and actorsFailed that of the last escalation, in failedTerm.
	decided, actorsFailed time.Duration
	failedTerm            uint64
}

// sicken gives s a random sickness for d.
func (w *world) sicken(s *server, d time.Duration) {
	sick := sicknesses[w.faults.intN(len(sicknesses))]
	w.notef("%s has %s for %s", s.name, sick.name, d.Round(time.Millisecond))
	s.sickness = sick.facts
	w.after(d, func() {
		if !w.stopped {
			s.sickness = serverhealth.Facts{}
		}
	})
}

// sickenAll gives all servers the same sickness for the rest of the run.
func (w *world) sickenAll() {
	sick := sicknesses[w.faults.intN(len(sicknesses))]
	w.notef("all servers have %s from now on", sick.name)
	for _, s := range w.servers {
		s.sickness = sick.facts
	}
}

func (s *server) healthView() serverhealth.View {
	v := serverhealth.View{Facts: s.sickness, Voters: servers, Leads: s.isLeader, CaughtUp: true, Timeout: electionTimeout}
	v.ActorsFailing = s.isLeader && s.condition.failedTerm == s.log.term && s.w.now-s.condition.actorsFailed < actor.Probation
	if s.leader != nil {
		v.Leader = s.leader.name
	}
	if !s.isLeader {
		v.Silence = s.w.now - s.lastContact
	}
	s.condition.history.Fill(&v)
	return v
}

// decide runs the production decision on the facts of s and of the servers that it reaches, and hands the
// leadership over if that says so.
func (s *server) decide() {
	w, c := s.w, &s.condition
	for o := range serverhealth.Outcomes {
		c.history.Record(o) // no hang is simulated
	}
	v := s.healthView()
	v.Peers = make(map[string]serverhealth.Facts)
	for _, o := range w.servers {
		if o != s && o.alive && !o.paused && w.canReach(s, o) && w.canReach(o, s) {
			v.Peers[o.name] = o.healthView().Facts
		}
	}
	d := serverhealth.Decide(v)
	c.history.Advance(v, d, s.log.term, min(w.now-c.decided, electionTimeout))
	c.decided = w.now
	if w.Inject == PassLeadership && s.isLeader && d.State != health.Healthy {
		d.Successor = w.servers[(s.i+1)%servers].name
	}
	for _, o := range w.servers {
		if o.name == d.Successor {
			w.counts.Handovers++
			w.notef("%s hands the leadership to %s, because %s", s.name, o.name, d.Reason)
			w.transfer(o)
		}
	}
}
