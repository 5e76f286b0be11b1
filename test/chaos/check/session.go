package check

import "time"

// A Span holds the call and return times of a successful RPC.
type Span struct {
	Call   int64 `json:"call"`
	Return int64 `json:"return"`
}

// A Session is the history of one session, as seen by its owner and by watchers.
type Session struct {
	ID string `json:"id"`
	// TTL is how long the session must survive after each heartbeat.
	TTL time.Duration `json:"ttl"`
	// Heartbeats are the successful Arrive and Remain calls.
	Heartbeats []Span `json:"heartbeats"`
	// DepartCall is when Depart was first called, and Departed when it succeeded.
	// Zero means never.
	DepartCall int64 `json:"departCall,omitempty"`
	Departed   int64 `json:"departed,omitempty"`
	// Gone lists the times at which the session was observed to be missing.
	Gone []int64 `json:"gone,omitempty"`
}

// MaxDepartLag is how long a lagging server may accept heartbeats after a
// successful Depart. Servers validate heartbeats against their local state, which
// is not linearizable.
const MaxDepartLag = 2 * time.Second

// Expiry checks that no session expires within its TTL of a successful heartbeat
// unless it departed, and that departed sessions stay gone after [MaxDepartLag].
func Expiry(sessions []Session) []Violation {
	r := report{checker: "expiry"}
	for _, sess := range sessions {
		for _, gone := range sess.Gone {
			sess.checkGone(&r, gone)
		}
		sess.checkDeparted(&r)
	}
	return r.violations()
}

// checkGone checks that the session had departed or outlived its TTL when it was found missing.
func (s Session) checkGone(r *report, gone int64) {
	if s.DepartCall != 0 && s.DepartCall <= gone {
		return
	}
	for _, beat := range s.Heartbeats {
		// No tolerance is needed: the leader's timer started no earlier than the
		// call, and the session expired no later than the observation.
		if left := beat.Call + int64(s.TTL) - gone; beat.Call <= gone && left > 0 {
			r.add("session %s was gone at %s, %s before the end of its TTL of %s; last heartbeat acknowledged at %s",
				s.ID, clock(gone), time.Duration(left), s.TTL, clock(beat.Return))
			return
		}
	}
}

// checkDeparted checks that no heartbeat succeeded later than [MaxDepartLag] after the departure.
func (s Session) checkDeparted(r *report) {
	for _, beat := range s.Heartbeats {
		if s.Departed != 0 && beat.Call > s.Departed+int64(MaxDepartLag) {
			r.add("session %s departed at %s and was alive at %s", s.ID, clock(s.Departed), clock(beat.Return))
			return
		}
	}
}
