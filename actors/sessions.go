package actors

import (
	"hash/maphash"
	"slices"
	"strings"
	"sync"
	"time"

	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
)

// sessionShards is the number of locks over which heartbeats are spread.
const sessionShards = 64

// sessions holds the last seen row and the soft state of every session. Events for
// a passive session are applied in place under its shard's lock; only a missed
// deadline starts an actor. It is safe for concurrent use.
type sessions struct {
	clock  *clock
	lim    *Limits
	seed   maphash.Seed
	shards [sessionShards]sessionShard
}

type sessionShard struct {
	mu      sync.Mutex
	rows    map[string]*session // guarded by mu
	wheel   wheel               // guarded by mu
	agents  int                 // guarded by mu
	clients int                 // guarded by mu
}

// session is one entry; guarded by its shard's lock.
type session struct {
	row     *commandv1.SessionRow
	state   sessionState
	tick    int64 // its scheduled wheel tick, or 0
	active  bool  // its actor is running
	deleted bool  // stale wheel entries may still point here
}

func newSessions(c *clock, lim *Limits) *sessions {
	t := &sessions{clock: c, lim: lim, seed: maphash.MakeSeed()}
	for i := range t.shards {
		t.shards[i].rows = make(map[string]*session)
		t.shards[i].wheel.resolution = lim.Tick
	}
	return t
}

func (t *sessions) shard(id string) *sessionShard {
	return &t.shards[maphash.String(t.seed, id)%sessionShards]
}

// put adds or updates a session and reports whether it is new. inherited marks a
// session that predates the leader.
func (t *sessions) put(row *commandv1.SessionRow, inherited bool) bool {
	now := t.clock.now()
	sh := t.shard(row.Id)
	sh.mu.Lock()
	defer sh.mu.Unlock()
	s := sh.rows[row.Id]
	if s != nil && s.row.CreateRevision != row.CreateRevision {
		sh.drop(s) // agent IDs derive from pod UIDs and can be reused
		s = nil
	}
	if s != nil {
		if row.ModifyRevision > s.row.ModifyRevision {
			s.row = row
			t.update(sh, s, now, sessionEvent{Kind: sessionChanged})
		}
		return false
	}
	s = &session{row: row, state: sessionState{Inherited: inherited}}
	if !inherited {
		s.state.LastSeen = now
	}
	sh.rows[row.Id] = s
	sh.count(row, 1)
	t.update(sh, s, now, sessionEvent{})
	return true
}

// remove deletes a session. A running actor notices at its next decision.
func (t *sessions) remove(id string) {
	sh := t.shard(id)
	sh.mu.Lock()
	defer sh.mu.Unlock()
	if s := sh.rows[id]; s != nil {
		sh.drop(s)
	}
}

// missingIDs returns the sorted IDs for which has returns false.
func (t *sessions) missingIDs(has func(id string) bool) []string {
	var ids []string
	for i := range t.shards {
		sh := &t.shards[i]
		sh.mu.Lock()
		for id := range sh.rows {
			if !has(id) {
				ids = append(ids, id)
			}
		}
		sh.mu.Unlock()
	}
	slices.Sort(ids)
	return ids
}

// applyEvent applies ev to a session and reports whether the session is known.
func (t *sessions) applyEvent(id string, ev sessionEvent) bool {
	sh := t.shard(id)
	now := t.clock.now()
	sh.mu.Lock()
	defer sh.mu.Unlock()
	s := sh.rows[id]
	if s == nil {
		return false
	}
	t.update(sh, s, now, ev)
	return true
}

// touch is like applyEvent for a Remain. activity is the peer's last activity, or 0
// for now, and wall is the current time, both in Unix nanoseconds.
func (t *sessions) touch(id string, activity, wall int64) bool {
	now := t.clock.now()
	sh := t.shard(id)
	sh.mu.Lock()
	defer sh.mu.Unlock()
	s := sh.rows[id]
	if s == nil {
		return false
	}
	at := now
	// A client may report how long its user has been idle. Ignore times outside the
	// session's lifetime, which come from a wrong clock.
	client := s.row.Kind == commandv1.SessionKind_SESSION_KIND_CLIENT
	if client && activity != 0 && activity < wall && activity >= s.row.CreatedAt {
		at = now - instant(wall-activity)
	}
	t.update(sh, s, now, sessionEvent{Kind: sessionTouched, At: at})
	return true
}

// update applies an event that cannot expire the session, and reschedules it.
func (t *sessions) update(sh *sessionShard, s *session, now instant, ev sessionEvent) {
	s.state = s.state.observe(s.row, now, ev, t.lim)
	if !s.active {
		sh.wheel.schedule(s, sessionDeadline(s.row, s.state, t.lim))
	}
}

// activateDue advances the wheels and marks up to limit overdue sessions active.
// The caller must eventually passivate each of them.
func (t *sessions) activateDue(now instant, limit int) []dueSession {
	var (
		out        []dueSession
		candidates []*session
	)
	for i := range t.shards {
		sh := &t.shards[i]
		sh.mu.Lock()
		candidates = sh.wheel.advance(now, candidates[:0])
		for _, s := range candidates {
			if s.deleted || s.active {
				continue
			}
			deadline := sessionDeadline(s.row, s.state, t.lim)
			if now > deadline && now >= s.state.RetryAt && len(out) < limit {
				s.active = true
				out = append(out, dueSession{id: s.row.Id, kind: s.row.Kind})
				continue
			}
			sh.wheel.schedule(s, max(deadline, s.state.RetryAt))
		}
		clear(candidates)
		sh.mu.Unlock()
	}
	// Shard order differs between processes.
	slices.SortFunc(out, func(a, b dueSession) int { return strings.Compare(a.id, b.id) })
	return out
}

// dueSession names a session whose deadline has passed.
type dueSession struct {
	id   string
	kind commandv1.SessionKind
}

// step returns the decision for an active session, based on root.
func (t *sessions) step(id string, root *fsm.Root, ev sessionEvent) decision {
	now := t.clock.now()
	row, _ := root.Session(id)
	sh := t.shard(id)
	sh.mu.Lock()
	defer sh.mu.Unlock()
	s := sh.rows[id]
	if s == nil {
		return decision{Done: true}
	}
	if row == nil || row.CreateRevision != s.row.CreateRevision {
		// The session was deleted, unless the entry is newer than root.
		if s.row.ModifyRevision <= root.Revision() {
			row = nil
			sh.drop(s)
		} else {
			row = s.row
		}
	}
	if row != nil && row.ModifyRevision > s.row.ModifyRevision {
		s.row = row
		s.state = s.state.observe(row, now, sessionEvent{Kind: sessionChanged}, t.lim)
	}
	var d decision
	s.state, d = decideSession(row, s.state, now, ev, t.lim)
	return d
}

// clearInFlight abandons the session's pending expiry.
func (t *sessions) clearInFlight(id string) {
	sh := t.shard(id)
	sh.mu.Lock()
	defer sh.mu.Unlock()
	if s := sh.rows[id]; s != nil {
		s.state.InFlight = 0
	}
}

// overdue reports whether the session is still at revision and past its deadline.
func (t *sessions) overdue(id string, revision uint64) bool {
	now := t.clock.now()
	sh := t.shard(id)
	sh.mu.Lock()
	defer sh.mu.Unlock()
	s := sh.rows[id]
	return s != nil && s.row.ModifyRevision == revision &&
		now > sessionDeadline(s.row, s.state, t.lim)
}

// passivate marks a session passive. It is not woken again until both its deadline
// and pause have passed.
func (t *sessions) passivate(id string, pause time.Duration) {
	now := t.clock.now()
	sh := t.shard(id)
	sh.mu.Lock()
	defer sh.mu.Unlock()
	s := sh.rows[id]
	if s == nil || !s.active {
		return
	}
	s.active = false
	s.state.InFlight = 0
	s.state.RetryAt = max(s.state.RetryAt, now.add(pause))
	sh.wheel.schedule(s, max(sessionDeadline(s.row, s.state, t.lim), s.state.RetryAt))
}

// size returns the numbers of agent and client sessions.
func (t *sessions) size() (agents, clients int) {
	for i := range t.shards {
		sh := &t.shards[i]
		sh.mu.Lock()
		agents += sh.agents
		clients += sh.clients
		sh.mu.Unlock()
	}
	return agents, clients
}

// drop deletes an entry. sh.mu must be held.
func (sh *sessionShard) drop(s *session) {
	s.deleted = true
	delete(sh.rows, s.row.Id)
	sh.count(s.row, -1)
}

// count adjusts the session counts. sh.mu must be held.
func (sh *sessionShard) count(row *commandv1.SessionRow, delta int) {
	if row.Kind == commandv1.SessionKind_SESSION_KIND_CLIENT {
		sh.clients += delta
	} else {
		sh.agents += delta
	}
}
