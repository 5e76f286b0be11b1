package check

import (
	"fmt"
	"slices"
)

// A Change is one row change delivered by a watch.
type Change struct {
	Revision uint64 `json:"revision"`
	Table    string `json:"table"`
	Key      string `json:"key"`
	Op       string `json:"op"`
	// Content is a hash of the row.
	Content string `json:"content,omitempty"`
}

func (c Change) row() string { return c.Table + "/" + c.Key }

func (c Change) String() string {
	return fmt.Sprintf("%s %s at revision %d", c.Op, c.row(), c.Revision)
}

// Batch is one message of a watch.
type Batch struct {
	// Revision is the state revision after the batch.
	Revision uint64 `json:"revision"`
	// Full means that Changes is the complete state. Diff means that it is the net
	// difference from the previous state: intermediate changes are omitted, and
	// deletions carry the batch's revision.
	Full    bool     `json:"full,omitempty"`
	Diff    bool     `json:"diff,omitempty"`
	Changes []Change `json:"changes,omitempty"`
	At      int64    `json:"at"`
}

func (b Batch) isIncremental() bool { return !b.Full && !b.Diff }

// A Stream is one watch by one reader on one server. A disconnected reader resumes
// from its last revision with a new Stream.
type Stream struct {
	Reader  int     `json:"reader"`
	Server  int     `json:"server"`
	After   uint64  `json:"after"` // requested start revision; 0 for the full state
	Batches []Batch `json:"batches"`
	// Refused is the error if the server could not resume from After.
	Refused string `json:"refused,omitempty"`
}

func (s Stream) name() string { return fmt.Sprintf("reader %d at %s", s.Reader, ServerName(s.Server)) }

type changeID struct {
	revision uint64
	row      string
}

// Streams checks that watch streams are ordered, resumable, consistent with each
// other, and free of duplicates and gaps. It finds gaps by comparing each stream
// with the others and with the acknowledged writes to table.
func Streams(streams []Stream, table string, ops []Op) []Violation {
	r := report{checker: "watch"}
	streams = dropSuperseded(streams)
	known := mergeStreams(&r, streams)
	acknowledged := collectAcknowledged(table, ops)
	ordered := sortChanges(known.changes)
	for _, s := range streams {
		if s.Refused != "" {
			r.add("%s could not resume after revision %d: %s", s.name(), s.After, s.Refused)
		}
		c := coverage{stream: s, from: s.After, delivered: make(map[changeID]bool)}
		c.checkBatches(&r, ordered)
		for id, o := range acknowledged {
			if c.lacks(id) {
				r.add("%s covers revisions %d to %d but not the acknowledged %s", s.name(), c.from, c.to, describe(o))
			}
		}
		for _, x := range ordered {
			if id := (changeID{x.Revision, x.row()}); c.lacks(id) {
				r.add("%s covers revisions %d to %d but not %s, which %s received", s.name(), c.from, c.to, x, known.first[id])
			}
		}
	}
	return r.violations()
}

// collectAcknowledged returns the acknowledged writes to table, by the change that each made.
func collectAcknowledged(table string, ops []Op) map[changeID]Op {
	acknowledged := make(map[changeID]Op)
	for _, o := range ops {
		if o.isWrite() && o.Result == OK && o.Rev > 0 {
			acknowledged[changeID{o.Rev, table + "/" + o.Key}] = o
		}
	}
	return acknowledged
}

// dropSuperseded returns a copy of streams with only the last change that each command
// made to a row. It keeps exact duplicates, which are violations.
func dropSuperseded(streams []Stream) []Stream {
	streams = slices.Clone(streams)
	for i := range streams {
		batches := slices.Clone(streams[i].Batches)
		for j, b := range batches {
			last := make(map[changeID]Change)
			for _, x := range b.Changes {
				last[changeID{x.Revision, x.row()}] = x
			}
			batches[j].Changes = slices.DeleteFunc(slices.Clone(b.Changes), func(x Change) bool {
				return x != last[changeID{x.Revision, x.row()}]
			})
		}
		streams[i].Batches = batches
	}
	return streams
}

// knownChanges holds the incremental changes of all streams.
type knownChanges struct {
	changes map[changeID]Change
	first   map[changeID]string // the name of the first stream to deliver each
}

// mergeStreams returns all incremental changes. It reports streams that disagree about a change.
func mergeStreams(r *report, streams []Stream) knownChanges {
	known := knownChanges{changes: make(map[changeID]Change), first: make(map[changeID]string)}
	for _, s := range streams {
		for _, b := range s.Batches {
			if b.isIncremental() {
				known.add(r, s, b.Changes)
			}
		}
	}
	for _, s := range streams {
		for _, b := range s.Batches {
			if !b.isIncremental() {
				known.compareRows(r, s, b.Changes)
			}
		}
	}
	return known
}

// add records the changes of an incremental batch of s.
func (k knownChanges) add(r *report, s Stream, changes []Change) {
	for _, x := range changes {
		id := changeID{x.Revision, x.row()}
		if _, ok := k.changes[id]; !ok {
			k.changes[id], k.first[id] = x, s.name()
		}
		k.compare(r, s, x)
	}
}

// compareRows checks the rows of a full or diff batch of s.
func (k knownChanges) compareRows(r *report, s Stream, changes []Change) {
	for _, x := range changes {
		// A deletion carries the batch's revision, not its own.
		if x.Op != "delete" {
			k.compare(r, s, x)
		}
	}
}

// compare reports x, which s delivered, if another stream delivered something else for that row and revision.
func (k knownChanges) compare(r *report, s Stream, x Change) {
	id := changeID{x.Revision, x.row()}
	if old, ok := k.changes[id]; ok && old != x {
		r.add("%s shows %s as %s, %s as %s", k.first[id], old, old.Content, s.name(), x.Op+" "+x.Content)
	}
}

func sortChanges(known map[changeID]Change) []Change {
	out := make([]Change, 0, len(known))
	for _, x := range known {
		out = append(out, x)
	}
	slices.SortFunc(out, func(a, b Change) int {
		if a.Revision != b.Revision {
			if a.Revision < b.Revision {
				return -1
			}
			return 1
		}
		if a.row() < b.row() {
			return -1
		}
		return 1
	})
	return out
}

// coverage is the set of revisions for which a stream must deliver every change:
// (from, to], minus the ranges skipped by full and diff batches.
type coverage struct {
	stream    Stream
	from, to  uint64
	gaps      [][2]uint64 // skipped ranges (a, b]
	delivered map[changeID]bool
}

func (c *coverage) covers(rev uint64) bool {
	if rev <= c.from || rev > c.to {
		return false
	}
	for _, g := range c.gaps {
		if rev > g[0] && rev <= g[1] {
			return false
		}
	}
	return true
}

// lacks reports whether the stream should have delivered a change, but did not.
func (c *coverage) lacks(id changeID) bool { return c.covers(id.revision) && !c.delivered[id] }

// checkBatches checks the stream's batches in order and computes its coverage.
func (c *coverage) checkBatches(r *report, ordered []Change) {
	name := c.stream.name()
	current := c.stream.After
	started := c.stream.After > 0
	c.to = current
	for _, b := range c.stream.Batches {
		if b.Full {
			c.checkFull(r, b, ordered)
			if started {
				c.gaps = append(c.gaps, [2]uint64{min(current, b.Revision), b.Revision})
			} else {
				c.from = b.Revision
			}
			started, current, c.to = true, b.Revision, max(c.to, b.Revision)
			continue
		}
		if b.Revision < current {
			r.add("%s went back from revision %d to %d", name, current, b.Revision)
		}
		if b.Diff {
			c.checkDiff(r, b, current, ordered)
			c.gaps = append(c.gaps, [2]uint64{min(current, b.Revision), b.Revision})
			started, current, c.to = true, b.Revision, max(c.to, b.Revision)
			continue
		}
		c.checkIncremental(r, b, current)
		started, current = true, max(current, b.Revision)
		c.to = max(c.to, current)
	}
}

// checkIncremental checks that the changes of b are new and in order, and records them as delivered. The stream
// was at revision current before b.
func (c *coverage) checkIncremental(r *report, b Batch, current uint64) {
	name := c.stream.name()
	last := current
	for _, x := range b.Changes {
		p := changeID{x.Revision, x.row()}
		switch {
		case c.delivered[p]:
			r.add("%s received %s twice", name, x)
		case x.Revision <= current:
			r.add("%s received %s but was already at revision %d", name, x, current)
		case x.Revision > b.Revision:
			r.add("%s received %s in a batch up to revision %d", name, x, b.Revision)
		case x.Revision < last:
			r.add("%s received %s after a change of revision %d", name, x, last)
		}
		last = max(last, x.Revision)
		c.delivered[p] = true
	}
}

// checkFull checks a full batch against the known changes up to its revision.
func (c *coverage) checkFull(r *report, b Batch, ordered []Change) {
	has := make(map[string]uint64, len(b.Changes))
	for _, x := range b.Changes {
		has[x.row()] = x.Revision
	}
	for row, x := range latestChanges(ordered, 0, b.Revision) {
		rev, present := has[row]
		switch {
		case x.Op == "delete" && present && rev <= x.Revision:
			r.add("%s got %s as part of the state at revision %d; it was deleted at %d", c.stream.name(), row, b.Revision, x.Revision)
		case x.Op != "delete" && rev < x.Revision:
			r.add("%s got the state at revision %d without %s", c.stream.name(), b.Revision, x)
		}
	}
}

// checkDiff checks a diff batch against the known changes since revision from.
func (c *coverage) checkDiff(r *report, b Batch, from uint64, ordered []Change) {
	has := make(map[string]Change, len(b.Changes))
	for _, x := range b.Changes {
		has[x.row()] = x
		if x.Revision > b.Revision || (x.Op != "delete" && x.Revision <= from) {
			r.add("%s got %s in the difference from revision %d to %d", c.stream.name(), x, from, b.Revision)
		}
	}
	before := latestChanges(ordered, 0, from)
	for row, x := range latestChanges(ordered, from, b.Revision) {
		got, present := has[row]
		switch {
		case x.Op != "delete" && (!present || got.Op == "delete" || got.Revision < x.Revision):
			r.add("%s got the difference from revision %d to %d without %s", c.stream.name(), from, b.Revision, x)
		case x.Op == "delete" && present && got.Op != "delete" && got.Revision <= x.Revision:
			r.add("%s got %s in the difference up to revision %d; it was deleted at %d", c.stream.name(), got, b.Revision, x.Revision)
		case x.Op == "delete" && !present && before[row].Op == "put":
			r.add("%s got the difference from revision %d to %d without %s", c.stream.name(), from, b.Revision, x)
		}
	}
}

// latestChanges returns the last change of each row in the revisions (above, upTo].
func latestChanges(ordered []Change, above, upTo uint64) map[string]Change {
	out := make(map[string]Change)
	for _, x := range ordered {
		if x.Revision > above && x.Revision <= upTo {
			out[x.row()] = x
		}
	}
	return out
}

// A SetStream is a watch whose every message is a complete set of IDs. IDs are
// never reused.
type SetStream struct {
	Server int        `json:"server"`
	Name   string     `json:"name"`
	Sets   [][]string `json:"sets"`
}

// Sets checks that an ID never reappears in a stream after it was removed.
func Sets(streams []SetStream) []Violation {
	r := report{checker: "snapshots"}
	for _, s := range streams {
		s.checkRemovals(&r)
	}
	return r.violations()
}

// checkRemovals reports each ID that reappears in s.
func (s SetStream) checkRemovals(r *report) {
	gone, last := make(map[string]int), make(map[string]bool)
	for n, ids := range s.Sets {
		now := make(map[string]bool, len(ids))
		for _, id := range ids {
			if at, ok := gone[id]; ok {
				r.add("%s: %s reappeared in message %d after its removal in message %d", s.Name, id, n, at)
			}
			now[id] = true
		}
		for id := range last {
			if !now[id] {
				gone[id] = n
			}
		}
		last = now
	}
}
