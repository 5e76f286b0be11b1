package actors

import (
	"hash/maphash"
	"slices"
	"sync"

	"trivet/fsm"
)

// sessionShards is the number of locks over which heartbeats are spread.
const sessionShards = 64

// sessions records the heartbeats and stream events of every session, so that they
// need not pass through a mailbox and survive the restart of an actor. It is safe for
// concurrent use.
type sessions struct {
	clock         *clock
	lim           *Limits
	root          func() *fsm.Root
	startRevision uint64 // sessions created up to this revision are inherited
	seed          maphash.Seed
	shards        [sessionShards]sessionShard
}

type sessionShard struct {
	mu   sync.Mutex
	rows map[string]*session // guarded by mu
	// clientsValid is no later than the deadline of any client in rows. Those
	// deadlines never move closer, so a heartbeat need not update it.
	clientsValid instant // guarded by mu
	// presenceValid is no later than session.presenceValid of any client in rows.
	presenceValid instant // guarded by mu
}

// schedulePresence must follow each change of s. The shard's lock must be held.
func (sh *sessionShard) schedulePresence(s *session, now instant) {
	if isClient(s.row) {
		sh.presenceValid = min(sh.presenceValid, s.presenceValid(now))
	}
}

func newSessions(c *clock, lim *Limits, root func() *fsm.Root) *sessions {
	t := &sessions{clock: c, lim: lim, root: root, startRevision: root().Revision(), seed: maphash.MakeSeed()}
	for i := range t.shards {
		t.shards[i].rows = make(map[string]*session)
	}
	return t
}

func (t *sessions) shard(id string) *sessionShard {
	return &t.shards[maphash.String(t.seed, id)%sessionShards]
}

// load adds, updates or deletes an entry to match the replicated state. It returns a
// copy, or false if the session does not exist.
func (t *sessions) load(id string) (session, bool) {
	sh := t.shard(id)
	sh.mu.Lock()
	defer sh.mu.Unlock()
	// Read the state under the lock, so that a slower caller cannot store an older row.
	row, ok := t.root().Session(id)
	if !ok {
		delete(sh.rows, id)
		return session{}, false
	}
	s, now := sh.rows[id], t.clock.now()
	switch {
	case s == nil || s.row.CreateRevision != row.CreateRevision:
		// Agent IDs derive from pod UIDs, so a new session may have an old ID.
		s = &session{row: row}
		s.Inherited = row.CreateRevision <= t.startRevision
		switch {
		case !s.Inherited:
			s.LastSeen = now
			s.observePresence(sessionTouched, now, t.lim)
		case row.GetAbsent():
			s.PresentUntil = -1 // a failover is no news of the client
		default:
			s.observePresence(sessionLost, 0, t.lim)
		}
		sh.rows[row.Id] = s
		if isClient(row) {
			sh.clientsValid = min(sh.clientsValid, s.deadline(t.lim))
		}
	case s.row.ModifyRevision != row.ModifyRevision:
		// The leader's own mark is no sign of the peer.
		if s.row.GetAbsent() == row.GetAbsent() {
			s.observe(sessionChanged, now)
		}
		s.row = row
	}
	sh.schedulePresence(s, now)
	return *s, true
}

// observe records an event that has just happened, and reports whether the session
// is known.
func (t *sessions) observe(id string, ev sessionEvent) bool {
	now := t.clock.now()
	sh := t.shard(id)
	sh.mu.Lock()
	defer sh.mu.Unlock()
	s := sh.rows[id]
	if s != nil {
		s.observe(ev, now)
		s.observePresence(ev, now, t.lim)
		sh.schedulePresence(s, now)
	}
	return s != nil
}

// touch is like observe for a Remain. activity is the peer's last activity, or 0 for
// now, and wall is the current time, both in Unix nanoseconds.
func (t *sessions) touch(id string, activity, wall int64) bool {
	at := t.clock.now()
	sh := t.shard(id)
	sh.mu.Lock()
	defer sh.mu.Unlock()
	s := sh.rows[id]
	if s == nil {
		return false
	}
	s.observePresence(sessionTouched, at, t.lim)
	sh.schedulePresence(s, at)
	// A client may report how long its user has been idle. Ignore times outside the
	// session's lifetime, which come from a wrong clock.
	if activity != 0 && isClient(s.row) && activity < wall && activity >= s.row.CreatedAt {
		at -= instant(wall - activity)
	}
	s.observe(sessionTouched, at)
	return true
}

// overdue reports whether the session is still at e's revision and past its deadline.
func (t *sessions) overdue(e expiry) bool {
	s, ok := t.load(e.id)
	return ok && s.expiry() == e && t.clock.now() > s.deadline(t.lim)
}

// overdueClients returns the client sessions whose deadline is before now. It scans
// only the shards that may hold one.
func (t *sessions) overdueClients(now instant) (due []expiry) {
	t.eachShard(func(sh *sessionShard) {
		if now <= sh.clientsValid {
			return
		}
		sh.clientsValid = forever
		for _, s := range sh.rows {
			if !isClient(s.row) {
				continue
			}
			deadline := s.deadline(t.lim)
			sh.clientsValid = min(sh.clientsValid, deadline)
			if now > deadline {
				due = append(due, s.expiry())
			}
		}
	})
	return due
}

// misrecordedClients returns the sorted IDs of the clients whose rows may be wrong about their
// absence. It scans only the shards that may hold one.
func (t *sessions) misrecordedClients(now instant) (ids []string) {
	t.eachShard(func(sh *sessionShard) {
		if now <= sh.presenceValid {
			return
		}
		sh.presenceValid = forever
		for id, s := range sh.rows {
			sh.schedulePresence(s, now)
			if isClient(s.row) && now > s.presenceValid(now) {
				ids = append(ids, id)
			}
		}
	})
	slices.Sort(ids)
	return ids
}

// missingIDs returns the sorted IDs of the entries that have no row in root.
func (t *sessions) missingIDs(root *fsm.Root) (ids []string) {
	t.eachShard(func(sh *sessionShard) {
		for id := range sh.rows {
			if _, ok := root.Session(id); !ok {
				ids = append(ids, id)
			}
		}
	})
	slices.Sort(ids)
	return ids
}

// size counts the agent and client sessions.
func (t *sessions) size() (agents, clients int) {
	t.eachShard(func(sh *sessionShard) {
		for _, s := range sh.rows {
			if isClient(s.row) {
				clients++
			} else {
				agents++
			}
		}
	})
	return agents, clients
}

// eachShard calls f with each shard locked in turn.
func (t *sessions) eachShard(f func(*sessionShard)) {
	visit := func(sh *sessionShard) {
		sh.mu.Lock()
		defer sh.mu.Unlock()
		f(sh)
	}
	for i := range t.shards {
		visit(&t.shards[i])
	}
}
