package fsm

import (
	"io"
	"math"
	"slices"

	commandv1 "trivet/proto/trivet/command/v1"
)

// maxReigns bounds a History. A cluster has a few elections for each upgrade.
const maxReigns = 256

// restoredAway is the last index of a reign in which a release before command version 3 has restored a backup.
// That discarded entries on purpose, so nothing is known until the next reign.
const restoredAway = math.MaxUint64

// A reign is the run of entries that one leader has added to the log.
type reign struct {
	term uint64
	// began is the time of the first command, or 0 if that is unknown. It tells two leaders of the same
	// term apart, which are possible after a server has forgotten its vote.
	began       int64
	first, last uint64
}

// A History says from which log entries a state stems, which the log no longer shows once it is compacted.
// It is not part of the digest, because a snapshot may have none. The zero value knows nothing.
type History struct {
	earlier []reign // oldest first; shared, and never modified
	current reign
}

// History returns the origin of r.
func (r *Root) History() History { return r.history }

// ReadHistory returns the origin of the state in a snapshot that covers the log up to end. It reads little
// more than the header.
func ReadHistory(snapshot io.Reader, end Position) (History, error) {
	header, err := newFrameReader(snapshot).readHeader()
	h := DecodeHistory(header.GetHistory())
	if h.current.term == end.Term {
		h.current.last = max(h.current.last, end.Index) // Raft's own entries may follow the last command
	}
	return h, err
}

// Lacks reports whether h is known to lack one of the entries that other has up to index. h must reach
// at least that far.
func (h History) Lacks(other History, index uint64) bool {
	want, wanted := other.findLast(func(r reign) bool { return r.first <= index })
	have, known := h.findLast(func(r reign) bool { return r.term <= want.term })
	switch {
	case !wanted, !known, want.last == restoredAway:
		return false
	case have.term != want.term:
		return have.last != restoredAway
	}
	otherLeader := have.began != 0 && want.began != 0 && have.began != want.began
	return otherLeader || have.last < min(index, want.last)
}

// Last returns the index of the last entry in h.
func (h History) Last() uint64 { return h.current.last }

func (h History) findLast(match func(reign) bool) (_ reign, found bool) {
	for _, r := range slices.Backward(h.list()) {
		if match(r) {
			return r, true
		}
	}
	return reign{}, false
}

func (h History) list() []reign {
	if h.current == (reign{}) {
		return nil
	}
	return append(slices.Clip(h.earlier), h.current)
}

// extend adds the entry at pos, whose first command has the given time, to a state at previous.
func (h *History) extend(previous, pos Position, time int64) {
	if pos.Term == h.current.term {
		h.current.last = pos.Index
		return
	}
	if h.current.last == restoredAway || pos.Term == previous.Term {
		time = 0 // the leader may have earlier commands
	}
	all := h.list()
	h.earlier = all[max(len(all)+1-maxReigns, 0):]
	h.current = reign{term: pos.Term, began: time, first: pos.Index, last: pos.Index}
}

// Encode returns h as snapshots and peers have it.
func (h History) Encode() (out []*commandv1.Reign) {
	for _, r := range h.list() {
		out = append(out, &commandv1.Reign{Term: r.term, Began: r.began, First: r.first, Last: r.last})
	}
	return out
}

// DecodeHistory is the inverse of [History.Encode].
func DecodeHistory(reigns []*commandv1.Reign) (h History) {
	for i, r := range reigns {
		if i > 0 {
			h.earlier = append(h.earlier, h.current)
		}
		h.current = reign{term: r.GetTerm(), began: r.GetBegan(), first: r.GetFirst(), last: r.GetLast()}
	}
	return h
}
