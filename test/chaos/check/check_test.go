package check_test

import (
	"strings"
	"testing"
	"time"

	"trivet/test/chaos/check"
)

// wantViolation checks that the first violation contains text, or that there is
// none if text is empty.
func wantViolation(t *testing.T, got []check.Violation, text string) {
	t.Helper()
	switch {
	case text == "" && len(got) > 0:
		t.Errorf("unexpected violations: %v", got)
	case text != "" && len(got) == 0:
		t.Errorf("no violations, want one containing %q", text)
	case text != "" && !strings.Contains(got[0].String(), text):
		t.Errorf("violation = %q, want it to contain %q", got[0], text)
	}
}

// op returns a successful operation with the given call and return times.
func op(kind check.Kind, value string, from, to int64) check.Op {
	return check.Op{Kind: kind, Key: "k", Value: value, Call: from, Return: to, Result: check.OK}
}

func cas(expect, value string, result check.Outcome, from, to int64) check.Op {
	o := op(check.CAS, value, from, to)
	o.Expect, o.Result = expect, result
	return o
}

func unknown(o check.Op) check.Op {
	o.Result, o.Return = check.Unknown, check.Never
	return o
}

func TestLinearizable(t *testing.T) {
	for name, tc := range map[string]struct {
		ops  []check.Op
		want string
	}{
		"clean": {ops: []check.Op{
			op(check.Get, "", 0, 1), op(check.Put, "a", 2, 5), op(check.Get, "a", 3, 4),
			cas("a", "b", check.OK, 6, 8), cas("a", "c", check.Conflict, 7, 9), op(check.Get, "b", 10, 11),
		}},
		"stale read": {
			ops:  []check.Op{op(check.Put, "a", 0, 1), op(check.Put, "b", 2, 3), op(check.Get, "a", 4, 5)},
			want: "not linearizable",
		},
		"lost write": {ops: []check.Op{op(check.Put, "a", 0, 1), op(check.Get, "", 2, 3)}, want: "not linearizable"},
		"write applied twice": {
			ops:  []check.Op{op(check.Put, "a", 0, 1), op(check.Put, "b", 2, 3), op(check.Get, "b", 4, 5), op(check.Get, "a", 6, 7)},
			want: "not linearizable",
		},
		"two winners": {
			ops:  []check.Op{op(check.Put, "a", 0, 1), cas("a", "b", check.OK, 2, 3), cas("a", "c", check.OK, 4, 5)},
			want: "not linearizable",
		},
		"applied CAS reported as conflict": {
			ops:  []check.Op{op(check.Put, "a", 0, 1), cas("a", "b", check.Conflict, 2, 3), op(check.Get, "b", 4, 5)},
			want: "not linearizable",
		},
		"unknown write applied":     {ops: []check.Op{unknown(op(check.Put, "a", 0, 0)), op(check.Get, "", 1, 2), op(check.Get, "a", 100, 101)}},
		"unknown write not applied": {ops: []check.Op{unknown(op(check.Put, "a", 0, 0)), op(check.Get, "", 100, 101)}},
		"unknown write seen, then lost": {
			ops:  []check.Op{unknown(op(check.Put, "a", 0, 0)), op(check.Get, "a", 1, 2), op(check.Get, "", 3, 4)},
			want: "not linearizable",
		},
		"unknown CAS": {ops: []check.Op{op(check.Put, "a", 0, 1), unknown(cas("x", "b", check.Unknown, 2, 0)), op(check.Get, "a", 3, 4)}},
		"failed write applied": {
			ops:  []check.Op{{Kind: check.Put, Key: "k", Value: "a", Result: check.Failed}, op(check.Get, "a", 1, 2)},
			want: "not linearizable",
		},
		"unknown reads are ignored": {ops: []check.Op{op(check.Put, "a", 0, 1), unknown(op(check.Get, "x", 2, 0))}},
		"stale reads are ignored":   {ops: []check.Op{op(check.Put, "a", 0, 1), op(check.Stale, "", 2, 3)}},
	} {
		t.Run(name, func(t *testing.T) {
			got := check.Linearizable(tc.ops, time.Minute)
			wantViolation(t, got.Violations, tc.want)
			if len(got.Unchecked) > 0 || got.Keys != 1 {
				t.Errorf("%+v", got)
			}
		})
	}
}

// TestLinearizableTimeout checks that a key whose search times out is reported as
// unchecked.
func TestLinearizableTimeout(t *testing.T) {
	var ops []check.Op
	for i := range 40 {
		ops = append(ops, unknown(op(check.Put, strings.Repeat("x", i+1), 0, 0)))
		ops = append(ops, op(check.Get, strings.Repeat("x", 40-i), 1, 2))
	}
	ops = append(ops, op(check.Get, "unwritten", 3, 4))
	got := check.Linearizable(ops, time.Millisecond)
	if len(got.Unchecked) != 1 {
		t.Errorf("got %d unchecked keys and %d violations, want 1 unchecked key", len(got.Unchecked), len(got.Violations))
	}
}

func rev(o check.Op, rev, state uint64) check.Op {
	o.Rev, o.State = rev, state
	return o
}

func TestRevisions(t *testing.T) {
	w := func(v string, r uint64) check.Op { return rev(op(check.Put, v, 0, 1), r, 0) }
	read := func(v string, r, s uint64) check.Op { return rev(op(check.Stale, v, 0, 1), r, s) }
	for name, tc := range map[string]struct {
		ops  []check.Op
		want string
	}{
		"clean":                        {ops: []check.Op{w("a", 3), w("b", 7), read("", 0, 2), read("a", 3, 3), read("a", 3, 6), read("b", 7, 9)}},
		"two values at one revision":   {ops: []check.Op{w("a", 3), read("b", 3, 9)}, want: `is "a" and "b"`},
		"state misses a write":         {ops: []check.Op{w("a", 3), w("b", 7), read("a", 3, 8)}, want: `revision 7 wrote "b"`},
		"state misses the first write": {ops: []check.Op{w("a", 3), read("", 0, 4)}, want: `revision 3 wrote "a"`},
		"row newer than the state":     {ops: []check.Op{w("a", 3), read("a", 3, 2)}, want: "newer than the state"},
		"write known only from a read": {ops: []check.Op{read("a", 3, 4), read("", 0, 5)}, want: `revision 3 wrote "a"`},
	} {
		t.Run(name, func(t *testing.T) { wantViolation(t, check.Revisions(tc.ops), tc.want) })
	}
}

func TestSingleWinner(t *testing.T) {
	a, b := cas("", "a", check.OK, 0, 1), cas("", "b", check.OK, 0, 1)
	a.IfRev, b.IfRev = 5, 5
	wantViolation(t, check.SingleWinner([]check.Op{a, b}), "replaced revision 5")
	b.Result = check.Conflict
	wantViolation(t, check.SingleWinner([]check.Op{a, b}), "")
	b.Result, b.IfRev = check.OK, 6
	wantViolation(t, check.SingleWinner([]check.Op{a, b}), "")
}

func TestExactlyOnce(t *testing.T) {
	wantViolation(t, check.ExactlyOnce([]check.Repeat{{Key: "k", First: 3, Second: 3}}), "")
	wantViolation(t, check.ExactlyOnce([]check.Repeat{{Key: "k", First: 3, Second: 4}}), "revision 3 and with revision 4")
	wantViolation(t, check.ExactlyOnce([]check.Repeat{{Key: "k", First: 3, Error: "conflict"}}), "was rejected")
}

func TestDurability(t *testing.T) {
	ops := []check.Op{rev(op(check.Put, "a", 0, 1), 3, 0), rev(op(check.Put, "b", 2, 3), 5, 0), unknown(op(check.Put, "c", 4, 0))}
	state := func(v string, r uint64) []check.State {
		return []check.State{{Server: 1, Rows: map[string]check.Row{"k": {Value: v, Rev: r}}}}
	}
	wantViolation(t, check.Durability(ops, state("b", 5)), "")
	wantViolation(t, check.Durability(ops, state("c", 9)), "")
	wantViolation(t, check.Durability(ops, state("a", 3)), "last acknowledged write")
	wantViolation(t, check.Durability(ops, state("a", 5)), "last acknowledged write")
	wantViolation(t, check.Durability(ops, state("d", 9)), "never written")
	wantViolation(t, check.Durability(ops, []check.State{{Server: 1}}), "last acknowledged write")
}

func TestDigests(t *testing.T) {
	a := check.State{Server: 0, Revision: 9, Schema: 1, Digest: "aa"}
	b := a
	b.Server = 1
	wantViolation(t, check.Digests([]check.State{a, b}), "")
	b.Digest = "bb"
	wantViolation(t, check.Digests([]check.State{a, b}), "with bb")
	b.Digest, b.Revision = "aa", 8
	wantViolation(t, check.Digests([]check.State{a, b}), "revision 8")
}

func TestExpiry(t *testing.T) {
	session := func(gone int64, change func(*check.Session)) []check.Session {
		sess := check.Session{ID: "s", TTL: 100, Heartbeats: []check.Span{{Call: 10, Return: 12}, {Call: 50, Return: 55}}}
		if gone > 0 {
			sess.Gone = []int64{gone}
		}
		if change != nil {
			change(&sess)
		}
		return []check.Session{sess}
	}
	wantViolation(t, check.Expiry(session(0, nil)), "")
	wantViolation(t, check.Expiry(session(150, nil)), "")
	wantViolation(t, check.Expiry(session(149, nil)), "before the end of its TTL")
	wantViolation(t, check.Expiry(session(60, func(sess *check.Session) { sess.DepartCall = 58 })), "")
	wantViolation(t, check.Expiry(session(60, func(sess *check.Session) { sess.DepartCall = 61 })), "before the end of its TTL")
	wantViolation(t, check.Expiry(session(0, func(sess *check.Session) {
		sess.DepartCall, sess.Departed = 56, 58
		sess.Heartbeats = append(sess.Heartbeats, check.Span{Call: 59 + int64(check.MaxDepartLag), Return: 60 + int64(check.MaxDepartLag)})
	})), "was alive")
	wantViolation(t, check.Expiry(session(0, func(sess *check.Session) {
		sess.DepartCall, sess.Departed = 56, 58
		sess.Heartbeats = append(sess.Heartbeats, check.Span{Call: 59, Return: 60})
	})), "")
}
