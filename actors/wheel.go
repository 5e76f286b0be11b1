package actors

import "time"

// wheelSlots is enough to span an agent's longest period at one tick per second. A
// later deadline goes into the last slot and is rescheduled from there.
const wheelSlots = 128

// A wheel is a hashed timing wheel with lazy entries: the caller checks the real
// deadline of each entry that comes due. Extending a deadline, as every heartbeat
// does, is therefore free. Shortening one adds an entry and leaves a stale one
// behind.
//
// A wheel is not safe for concurrent use.
type wheel struct {
	resolution time.Duration
	tick       int64 // the last tick processed
	slots      [wheelSlots][]wheelEntry
}

type wheelEntry struct {
	session *session
	tick    int64
}

// tickAfter returns the first tick strictly after t.
func (w *wheel) tickAfter(t instant) int64 {
	return int64(t)/int64(w.resolution) + 1
}

// schedule ensures that s comes due no later than the first tick after deadline.
func (w *wheel) schedule(s *session, deadline instant) {
	tick := min(max(w.tickAfter(deadline), w.tick+1), w.tick+wheelSlots)
	if s.tick > w.tick && s.tick <= tick {
		return // already scheduled earlier
	}
	s.tick = tick
	slot := &w.slots[tick%wheelSlots]
	*slot = append(*slot, wheelEntry{session: s, tick: tick})
}

// advance appends the sessions that are due by now to due. The caller must
// reschedule or drop each of them.
func (w *wheel) advance(now instant, due []*session) []*session {
	target := int64(now) / int64(w.resolution)
	// One revolution visits every slot.
	first := max(w.tick+1, target-wheelSlots+1)
	for tick := first; tick <= target; tick++ {
		w.tick = tick
		slot := &w.slots[tick%wheelSlots]
		for _, e := range *slot {
			// Skip entries whose session has been rescheduled.
			if e.session.tick == e.tick {
				e.session.tick = 0
				due = append(due, e.session)
			}
		}
		clear(*slot)
		*slot = (*slot)[:0]
		if cap(*slot) > wheelSlotKeep {
			*slot = nil
		}
	}
	return due
}

// wheelSlotKeep is the largest capacity that an emptied slot retains. After a
// failover, all sessions briefly share one slot.
const wheelSlotKeep = 256
