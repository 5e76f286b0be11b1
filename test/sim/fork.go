//go:build linux

// This file has the three ways in which a server finds that its leader has lost committed entries.

package sim

import (
	"bytes"

	"trivet/fsm"
)

// compareHistory halts s, and reports true, if the production code finds that a leader's history lacks what s has applied.
func (s *server) compareHistory(leaders fsm.History) bool {
	root := s.machine.Root()
	lacks := leaders.Lacks(root.History(), min(root.Position().Index, leaders.Last()))
	if lacks {
		s.halt()
	}
	return lacks
}

// compareSnapshot is compareHistory for the snapshot in a leader's log.
func (s *server) compareSnapshot(l *log) bool {
	history, err := fsm.ReadHistory(bytes.NewReader(l.snapshot), fsm.Position{Index: l.snapIndex, Term: l.termAt(l.snapIndex)})
	if err != nil {
		s.w.failf("%s: read the history of a snapshot: %v", s.name, err)
	}
	return s.compareHistory(history)
}

// compareEntries models the replica's comparison of a leader's entries with those that it has committed.
func (s *server) compareEntries(l *log) bool {
	for i := max(s.log.base, l.base) + 1; i <= min(s.commit, l.last()); i++ {
		if ours, theirs := s.log.at(i), l.at(i); ours.term != theirs.term || !bytes.Equal(ours.data, theirs.data) {
			s.halt()
			return true
		}
	}
	return false
}

// halt takes s out of Raft, with its log as it is. That is a false alarm unless an old disk has returned.
func (s *server) halt() {
	if s != s.w.witness {
		s.w.failf("%s halts, because the leader seems to lack committed entries", s.name)
	}
	s.w.notef("%s halts, and keeps the entries that the leader has lost", s.name)
	s.crash()
}
