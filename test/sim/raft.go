//go:build linux

package sim

import (
	"bytes"
	"slices"
	"time"

	"trivet/cluster/consensus/replica"
)

const (
	electionTimeout = 500 * time.Millisecond
	leaderLease     = 250 * time.Millisecond
	// maxTrailingEntries is the most entries that a log keeps behind a snapshot.
	maxTrailingEntries = 3
)

// entry is a Raft log entry. The no-op that starts a term has no data.
type entry struct {
	term     uint64
	data     []byte
	commands int
}

// log is a server's persistent Raft state. Adopting a term counts as the server's
// only vote in that term.
type log struct {
	// id names the disk's server in the replicated state. joining is set until that server may vote.
	id      string
	joining bool

	term uint64
	// snapshot is the state at snapIndex, or nil before the first snapshot.
	snapshot  []byte
	snapIndex uint64
	// base and baseTerm are the index and term of the last compacted entry.
	base, baseTerm uint64
	entries        []entry
}

func (l *log) last() uint64 { return l.base + uint64(len(l.entries)) }

// termAt returns the term of entry i, which must be at least base.
func (l *log) termAt(i uint64) uint64 {
	if i == l.base {
		return l.baseTerm
	}
	return l.entries[i-l.base-1].term
}

func (l *log) at(i uint64) entry { return l.entries[i-l.base-1] }

// compact discards the entries up to and including i.
func (l *log) compact(i uint64) {
	if i <= l.base {
		return
	}
	term := l.termAt(i)
	l.entries = slices.Clone(l.entries[i-l.base:])
	l.base, l.baseTerm = i, term
}

// raft is a server's volatile Raft state.
type raft struct {
	isLeader bool
	// leader is the last known leader, or nil.
	leader          *server
	commit, applied uint64
	// A follower starts an election once timeout has passed since lastContact.
	lastContact, timeout time.Duration
	// match and contact hold each follower's match index and last response time.
	match   [servers]uint64
	contact [servers]time.Duration
	// first is the index of the no-op entry that started this leader's term.
	first uint64
	// pending holds the batches that are appended but not yet applied.
	pending        []pendingBatch
	applyScheduled bool
}

type pendingBatch struct {
	index uint64
	batch *replica.Batch
}

// quorum returns the size of a majority of the voters.
func (w *world) quorum() int {
	voters := 0
	for _, s := range w.servers {
		if !s.log.joining {
			voters++
		}
	}
	return voters/2 + 1
}

// tick drives heartbeats, the leader lease and elections.
func (s *server) tick() {
	interval := 160 * time.Millisecond
	if !s.w.quiet {
		interval = s.w.sched.between(interval/2, interval)
	}
	s.after(interval, s.tick)
	s.decide()
	if s.isLeader {
		s.replicateAll()
		n := 0
		for i := range servers {
			if i == s.i || s.w.now-s.contact[i] <= leaderLease {
				n++
			}
		}
		if n < s.w.quorum() {
			s.stepDown()
		}
		return
	}
	if l := s.leader; l != nil && l.isLeader && s.compareHistory(l.machine.Root().History()) {
		return
	}
	if s.w.now-s.lastContact > s.timeout && !s.log.joining {
		s.leader = nil // or s would go on refusing its vote for the sake of a silent leader
		s.elect()
	}
}

// elect runs an election among the reachable servers.
func (s *server) elect() {
	w := s.w
	s.lastContact, s.timeout = w.now, electionTimeout+w.sched.between(0, electionTimeout)
	term := s.log.term
	var voters []*server
	for _, v := range w.servers {
		switch {
		case v == s:
		case !v.alive || v.paused || v.log.joining || !w.canReach(s, v) || !w.canReach(v, s):
			continue
		case v.leader != nil && v != v.leader && w.now-v.lastContact < electionTimeout && !w.sched.oneIn(4):
			continue // v has a live leader; only a leadership transfer overrides that
		case w.Inject == VoteForOld:
		case v.lastTerm() > s.lastTerm() || (v.lastTerm() == s.lastTerm() && v.log.last() > s.log.last()):
			continue
		}
		voters = append(voters, v)
		term = max(term, v.log.term)
	}
	if len(voters) < w.quorum() {
		return
	}
	for _, v := range voters {
		v.adopt(term+1, nil)
	}
	for _, o := range w.servers {
		if o != s && o.alive && o.isLeader {
			w.counts.StaleLeaders++
		}
	}
	w.counts.Elections++
	w.countMoment()
	w.notef("%s is elected for term %d, with its log at entry %d", s.name, term+1, s.log.last())
	s.isLeader, s.leader = true, s
	s.match = [servers]uint64{}
	for i := range s.contact {
		s.contact[i] = w.now
	}
	s.log.entries = append(s.log.entries, entry{term: s.log.term})
	s.first = s.log.last()
	s.replicateAll()
	s.advanceCommit() // a single voter needs no response
}

func (s *server) lastTerm() uint64 { return s.log.termAt(s.log.last()) }

// adopt records a term and its leader, stepping down if s is superseded.
func (s *server) adopt(term uint64, leader *server) {
	if term > s.log.term || (leader != nil && leader != s && s.isLeader) {
		s.stepDown()
	}
	s.log.term = max(s.log.term, term)
	s.leader = leader
}

// stepDown gives up leadership and fails pending batches with an unknown outcome.
func (s *server) stepDown() {
	s.leader = nil
	if !s.isLeader {
		return
	}
	s.isLeader = false
	s.lastContact = s.w.now
	s.w.notef("%s steps down in term %d, with %d entries pending", s.name, s.log.term, len(s.pending))
	pending := s.pending
	s.pending = nil
	for _, p := range pending {
		s.afterRandom(20*time.Millisecond, func() { s.finish(p.batch, nil, replica.ErrUnknownOutcome) })
	}
	s.notifyLeadership(0)
}

// append adds b to the leader's log and starts replicating it.
func (s *server) append(b *replica.Batch) {
	if !s.isLeader {
		s.finish(b, nil, replica.ErrNotLeader)
		return
	}
	s.w.counts.Batches++
	s.w.countMoment()
	s.log.entries = append(s.log.entries, entry{term: s.log.term, data: b.Data, commands: b.Commands})
	s.w.tracef("%s appends entry %d with %d commands", s.name, s.log.last(), b.Commands)
	if s.w.Inject == AckEarly && s.w.faults.oneIn(4) {
		s.ackEarly(b)
	} else {
		s.pending = append(s.pending, pendingBatch{s.log.last(), b})
	}
	s.replicateAll()
	s.advanceCommit()
	s.w.maybeDisrupt(s, 80)
}

func (s *server) replicateAll() {
	for _, o := range s.w.servers {
		if o == s {
			continue
		}
		if o.alive && o.log.last() < s.log.base {
			s.w.countMoment() // the message is a snapshot
		}
		term := s.log.term
		s.send(o, 5*time.Millisecond, func() { s.replicate(o, term) })
	}
}

// replicate models an AppendEntries request arriving at o, and its response.
func (s *server) replicate(o *server, term uint64) {
	w := s.w
	if !s.alive || !s.isLeader || s.log.term != term {
		return
	}
	if o.log.term > term {
		newer := o.log.term
		o.send(s, 2*time.Millisecond, func() {
			if newer > s.log.term {
				s.adopt(newer, nil)
			}
		})
		return
	}
	o.adopt(term, s)
	o.lastContact = w.now
	if o == w.witness && o.compareEntries(&s.log) {
		return
	}
	matched, ok := s.copyEntries(o)
	if !ok {
		return
	}
	if c := min(s.commit, matched); c > o.commit {
		o.commit = c
		o.scheduleApply()
	}
	o.send(s, 2*time.Millisecond, func() {
		if s.isLeader && s.log.term == term {
			s.contact[o.i] = w.now
			s.match[o.i] = max(s.match[o.i], matched)
			s.advanceCommit()
		}
	})
}

// copyEntries copies some or all missing entries to o and returns the match index.
func (s *server) copyEntries(o *server) (uint64, bool) {
	matched := min(s.log.last(), o.log.last())
	for matched > o.log.base && matched >= s.log.base && s.log.termAt(matched) != o.log.termAt(matched) {
		matched--
	}
	// Entries that o has compacted are committed, so they match.
	if matched < s.log.base {
		return s.installSnapshot(o)
	}
	if o.log.last() > matched {
		if matched < o.commit {
			if o != s.w.witness { // a witness just keeps its entries, until it compares the histories
				s.w.failf("%s would overwrite entry %d of %s, committed up to %d", s.name, matched+1, o.name, o.commit)
			}
			return 0, false
		}
		// Truncate only conflicting entries: a stale message must not undo later
		// appends.
		if s.log.last() > matched {
			s.w.counts.Truncated += int(o.log.last() - matched)
			s.w.notef("%s cuts its log back to entry %d, from %d", o.name, matched, o.log.last())
			o.log.entries = o.log.entries[:matched-o.log.base]
		}
	}
	n := s.log.last() - matched
	if n > 1 && !s.w.quiet && s.w.net.oneIn(3) {
		n = 1 + uint64(s.w.net.intN(int(n)))
	}
	for i := matched + 1; i <= matched+n; i++ {
		o.log.entries = append(o.log.entries, s.log.at(i))
	}
	if n > 0 {
		s.w.countMoment()
	}
	return matched + n, true
}

// installSnapshot sends o the leader's snapshot in place of compacted entries.
func (s *server) installSnapshot(o *server) (uint64, bool) {
	l := &s.log
	if o.compareSnapshot(l) || l.snapIndex <= o.applied {
		return 0, false
	}
	s.w.counts.Installs++
	s.w.countMoment()
	s.w.tracef("%s installs a snapshot at entry %d, after applying %d", o.name, l.snapIndex, o.applied)
	keeps := o.log.last() >= l.snapIndex && o.log.base <= l.snapIndex && o.log.termAt(l.snapIndex) == l.termAt(l.snapIndex)
	if keeps {
		o.log.compact(l.snapIndex)
	} else {
		o.log.base, o.log.baseTerm, o.log.entries = l.snapIndex, l.termAt(l.snapIndex), nil
	}
	o.log.snapshot, o.log.snapIndex = l.snapshot, l.snapIndex
	o.restore()
	o.commit = max(o.commit, o.applied)
	return l.snapIndex, true
}

// advanceCommit commits the entries stored on a quorum, provided that the last is
// from the current term.
func (s *server) advanceCommit() {
	s.match[s.i] = s.log.last()
	m := s.match
	for i, o := range s.w.servers {
		if o.log.joining {
			m[i] = 0
		}
	}
	slices.Sort(m[:])
	n := m[servers-s.w.quorum()]
	if n <= s.commit || s.log.termAt(n) != s.log.term {
		return
	}
	for i := s.commit + 1; i <= n && s.w.operator == nil; i++ {
		s.w.history.commit(i, s.log.at(i))
	}
	s.w.countMoment()
	s.commit = n
	s.scheduleApply()
}

func (s *server) scheduleApply() {
	if s.applyScheduled || s.applied >= s.commit {
		return
	}
	s.applyScheduled = true
	s.afterRandom(s.lag, func() {
		s.applyScheduled = false
		s.applyNext()
		s.scheduleApply()
	})
}

// applyNext applies the next committed entry and completes its batch.
func (s *server) applyNext() {
	i := s.applied + 1
	if i > s.commit {
		return // a snapshot already covered the entry
	}
	e := s.log.at(i)
	results := s.apply(i, e)
	s.applied = i
	s.w.countMoment()
	if len(s.pending) > 0 && s.pending[0].index == i {
		b := s.pending[0].batch
		s.pending = s.pending[1:]
		s.finish(b, results, nil)
	}
	if s.isLeader && i == s.first {
		s.notifyLeadership(s.log.term)
	}
	if s.w.faults.oneIn(25) {
		s.takeSnapshot()
	}
	s.notifyApplied()
}

func (s *server) takeSnapshot() {
	var buf bytes.Buffer
	if _, err := s.machine.Snapshot().WriteTo(&buf); err != nil {
		s.w.failf("snapshot of %s: %v", s.name, err)
		return
	}
	s.w.counts.Snapshots++
	s.log.snapshot, s.log.snapIndex = buf.Bytes(), s.applied
	trail := uint64(s.w.faults.intN(maxTrailingEntries + 1))
	s.log.compact(max(s.applied, trail) - trail)
}
