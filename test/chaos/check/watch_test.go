package check_test

import (
	"testing"

	"trivet/test/chaos/check"
)

// change returns a put of key at the given revision.
func change(rev uint64, key string) check.Change {
	return check.Change{Revision: rev, Table: "config", Key: key, Op: "put", Content: key}
}

func deleted(rev uint64, key string) check.Change {
	return check.Change{Revision: rev, Table: "config", Key: key, Op: "delete"}
}

func batch(rev uint64, changes ...check.Change) check.Batch {
	return check.Batch{Revision: rev, Changes: changes}
}

func full(rev uint64, changes ...check.Change) check.Batch {
	return check.Batch{Revision: rev, Full: true, Changes: changes}
}

func diff(rev uint64, changes ...check.Change) check.Batch {
	return check.Batch{Revision: rev, Diff: true, Changes: changes}
}

func stream(server int, after uint64, batches ...check.Batch) check.Stream {
	return check.Stream{Server: server, After: after, Batches: batches}
}

func TestStreams(t *testing.T) {
	// Each case compares a stream with this complete history.
	reference := stream(0, 0, full(1), batch(3, change(2, "a"), change(3, "b")), batch(4, deleted(4, "a")), batch(6, change(6, "b")))
	for name, tc := range map[string]struct {
		streams []check.Stream
		ops     []check.Op
		want    string
	}{
		"clean": {
			streams: []check.Stream{reference, stream(1, 2, batch(3, change(3, "b")), batch(6, deleted(4, "a"), change(6, "b")))},
		},
		"late reader gets a full batch": {streams: []check.Stream{reference, stream(1, 0, full(5, change(3, "b")), batch(6, change(6, "b")))}},
		"full batch on resume":          {streams: []check.Stream{reference, stream(1, 2, full(5, change(3, "b")), batch(6, change(6, "b")))}},
		"gap": {
			streams: []check.Stream{reference, stream(1, 2, batch(3, change(3, "b")), batch(6, change(6, "b")))},
			want:    "not delete config/a",
		},
		"gap after resume": {streams: []check.Stream{reference, stream(1, 3, batch(6, change(6, "b")))}, want: "not delete config/a"},
		"duplicate":        {streams: []check.Stream{reference, stream(1, 1, batch(2, change(2, "a"), change(2, "a")))}, want: "twice"},
		"duplicate in the next batch": {
			streams: []check.Stream{reference, stream(1, 1, batch(3, change(2, "a"), change(3, "b")), batch(3, change(3, "b")))},
			want:    "twice",
		},
		"row changed twice by one command": {
			streams: []check.Stream{stream(0, 1, batch(2, change(2, "a"), change(2, "b"), deleted(2, "a"))), stream(1, 0, full(2, change(2, "b")))},
		},
		"last change of a command missing": {
			streams: []check.Stream{stream(0, 1, batch(2, change(2, "a"), deleted(2, "a"))), stream(1, 1, batch(2, change(2, "a")))},
			want:    "shows",
		},
		"change before the start revision": {
			streams: []check.Stream{reference, stream(1, 3, batch(4, change(3, "b"), deleted(4, "a")))},
			want:    "already at revision 3",
		},
		"out of order": {
			streams: []check.Stream{reference, stream(1, 1, batch(3, change(3, "b"), change(2, "a")))},
			want:    "after a change of revision 3",
		},
		"backwards": {streams: []check.Stream{reference, stream(1, 3, batch(2))}, want: "went back"},
		"change newer than its batch": {
			streams: []check.Stream{reference, stream(1, 2, batch(3, change(3, "b"), deleted(4, "a")))},
			want:    "in a batch up to revision 3",
		},
		"conflicting content": {
			streams: []check.Stream{reference, stream(1, 1, batch(2, check.Change{Revision: 2, Table: "config", Key: "a", Op: "put", Content: "x"}))},
			want:    "shows",
		},
		"conflicting content in full batch": {
			streams: []check.Stream{reference, stream(1, 0, full(2, check.Change{Revision: 2, Table: "config", Key: "a", Op: "put", Content: "x"}))},
			want:    "shows",
		},
		"full batch with a deleted row": {
			streams: []check.Stream{reference, stream(1, 0, full(5, change(2, "a"), change(3, "b")))},
			want:    "it was deleted at 4",
		},
		"full batch missing a row":   {streams: []check.Stream{reference, stream(1, 0, full(3, change(2, "a")))}, want: "without put config/b"},
		"diff":                       {streams: []check.Stream{reference, stream(1, 2, diff(6, deleted(6, "a"), change(6, "b")))}},
		"diff omits a transient row": {streams: []check.Stream{reference, stream(1, 1, diff(4, change(3, "b")), batch(6, change(6, "b")))}},
		"diff missing a row":         {streams: []check.Stream{reference, stream(1, 2, diff(6, deleted(6, "a")))}, want: "without put config/b"},
		"diff with a stale row": {
			streams: []check.Stream{reference, stream(1, 2, diff(6, deleted(6, "a"), change(3, "b")))},
			want:    "without put config/b",
		},
		"diff missing a deletion": {streams: []check.Stream{reference, stream(1, 2, diff(6, change(6, "b")))}, want: "without delete config/a"},
		"diff repeats an old change": {
			streams: []check.Stream{reference, stream(1, 3, diff(6, change(2, "c"), deleted(6, "a"), change(6, "b")))},
			want:    "in the difference",
		},
		"resume rejected":                   {streams: []check.Stream{reference, {Server: 1, After: 3, Refused: "too old"}}, want: "could not resume"},
		"write after the end of the stream": {streams: []check.Stream{reference}, ops: []check.Op{rev(op(check.Put, "k", 0, 1), 9, 0)}},
		"acknowledged write missing": {
			streams: []check.Stream{reference},
			ops:     []check.Op{rev(op(check.Put, "k", 0, 1), 5, 0)},
			want:    "not the acknowledged",
		},
	} {
		t.Run(name, func(t *testing.T) { wantViolation(t, check.Streams(tc.streams, "config", tc.ops), tc.want) })
	}
}

func TestSets(t *testing.T) {
	wantViolation(t, check.Sets([]check.SetStream{{Sets: [][]string{{"a"}, {"a", "b"}, {"b"}, {}}}}), "")
	wantViolation(t, check.Sets([]check.SetStream{{Sets: [][]string{{"a"}, {}, {"a"}}}}), "a reappeared in message 2")
}
