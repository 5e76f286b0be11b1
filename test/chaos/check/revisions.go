package check

import (
	"cmp"
	"slices"
)

// Revisions checks that each revision of a key has a single value, and that every
// read, including a stale one, returns the latest write at or below the server's
// state revision.
func Revisions(ops []Op) []Violation {
	r := report{checker: "revisions"}
	byKey := collectWrites(&r, ops)
	for _, o := range ops {
		if o.Result == OK && o.State != 0 && o.isRead() {
			checkRead(&r, o, byKey[o.Key])
		}
	}
	return r.violations()
}

// collectWrites returns the writes to each key that ops made or read, in order of revision. It reports a
// revision with two values.
func collectWrites(r *report, ops []Op) map[string][]write {
	seen := make(map[string]map[uint64]string)
	for _, o := range ops {
		readNothing := o.isRead() && o.Value == ""
		if o.Result != OK || o.Rev == 0 || readNothing {
			continue
		}
		values := seen[o.Key]
		if values == nil {
			values = make(map[uint64]string)
			seen[o.Key] = values
		}
		if v, ok := values[o.Rev]; ok && v != o.Value {
			r.add("key %s at revision %d is %s and %s", o.Key, o.Rev, quote(v), quote(o.Value))
		}
		values[o.Rev] = o.Value
	}
	byKey := make(map[string][]write)
	for key, values := range seen {
		for rev, value := range values {
			byKey[key] = append(byKey[key], write{rev, value})
		}
		slices.SortFunc(byKey[key], func(a, b write) int { return cmp.Compare(a.rev, b.rev) })
	}
	return byKey
}

// checkRead checks that the read o returned the latest of its key's writes at or below the state revision.
func checkRead(r *report, o Op, writes []write) {
	i, found := slices.BinarySearchFunc(writes, o.State, func(w write, rev uint64) int { return cmp.Compare(w.rev, rev) })
	if !found {
		i--
	}
	if o.Rev > o.State {
		r.add("%s: the row is newer than the state at revision %d", describeRead(o), o.State)
	}
	if i >= 0 && writes[i].rev > o.Rev {
		r.add("%s: revision %d wrote %s, at or below the state's revision %d",
			describeRead(o), writes[i].rev, quote(writes[i].value), o.State)
	}
}

type write struct {
	rev   uint64
	value string
}

func describeRead(o Op) string { return "key " + o.Key + ", " + describe(o) }

// SingleWinner checks that at most one compare-and-set succeeds per key and
// expected revision.
func SingleWinner(ops []Op) []Violation {
	type keyRevision struct {
		key string
		rev uint64
	}
	r := report{checker: "one winner"}
	won := make(map[keyRevision]Op)
	for _, o := range ops {
		if o.Kind != CAS || o.Result != OK {
			continue
		}
		k := keyRevision{o.Key, o.IfRev}
		if first, ok := won[k]; ok && first.Value != o.Value {
			r.add("key %s: both %s and %s replaced revision %d", o.Key, describe(first), describe(o), o.IfRev)
		}
		won[k] = o
	}
	return r.violations()
}

// ExactlyOnce checks that resending a request returns the original response.
func ExactlyOnce(repeats []Repeat) []Violation {
	r := report{checker: "exactly once"}
	for _, x := range repeats {
		switch {
		case x.Error != "":
			r.add("key %s: resending the write at revision %d was rejected: %s", x.Key, x.First, x.Error)
		case x.First != x.Second:
			r.add("key %s: the same request was acknowledged with revision %d and with revision %d", x.Key, x.First, x.Second)
		}
	}
	return r.violations()
}

// A Row is the final value of a key on one server.
type Row struct {
	Value string `json:"value"`
	Rev   uint64 `json:"rev"`
}

// State is the final state of one server.
type State struct {
	Server   int            `json:"server"`
	Revision uint64         `json:"revision"`
	Schema   uint32         `json:"schema"`
	Digest   string         `json:"digest"`
	Rows     map[string]Row `json:"rows"`
}

// Durability checks that each final state has every acknowledged write or a later
// one, and no value that was never written.
func Durability(ops []Op, states []State) []Violation {
	r := report{checker: NoLostWrite}
	last := make(map[string]Op)
	written := make(map[keyValue]bool)
	for _, o := range ops {
		if !o.isWrite() || (o.Result != OK && o.Result != Unknown) {
			continue
		}
		written[keyValue{key: o.Key, value: o.Value}] = true
		if o.Result == OK && o.Rev > last[o.Key].Rev {
			last[o.Key] = o
		}
	}
	for _, s := range states {
		s.checkAcknowledged(&r, last)
		s.checkWritten(&r, written)
	}
	return r.violations()
}

type keyValue struct{ key, value string }

// checkAcknowledged checks that s has the last acknowledged write to each key, or a later one.
func (s State) checkAcknowledged(r *report, last map[string]Op) {
	for _, key := range sortedKeys(last) {
		want, have := last[key], s.Rows[key]
		switch {
		case have.Rev < want.Rev:
			r.add("%s at revision %d has %s@%d for key %s; last acknowledged write: %s", ServerName(s.Server), s.Revision,
				quote(have.Value), have.Rev, key, describe(want))
		case have.Rev == want.Rev && have.Value != want.Value:
			r.add("%s has %s for key %s; last acknowledged write: %s", ServerName(s.Server), quote(have.Value), key, describe(want))
		}
	}
}

// checkWritten checks that each value in s is one that a client may have written.
func (s State) checkWritten(r *report, written map[keyValue]bool) {
	for _, key := range sortedKeys(s.Rows) {
		if row := s.Rows[key]; row.Value != "" && !written[keyValue{key: key, value: row.Value}] {
			r.add("%s has %s@%d for key %s, which was never written", ServerName(s.Server), row.Value, row.Rev, key)
		}
	}
}

// Digests checks that all servers have the same revision, schema and state digest.
func Digests(states []State) []Violation {
	r := report{checker: "digests"}
	for i := 1; i < len(states); i++ {
		first, s := states[0], states[i]
		if s.Revision != first.Revision || s.Schema != first.Schema || s.Digest != first.Digest {
			r.add("%s is at revision %d with digest %s (schema %d), %s at revision %d with %s (schema %d)",
				ServerName(first.Server), first.Revision, first.Digest, first.Schema, ServerName(s.Server), s.Revision, s.Digest, s.Schema)
		}
	}
	return r.violations()
}
