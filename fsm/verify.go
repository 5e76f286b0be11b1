package fsm

import (
	"fmt"
	"iter"
	"slices"
	"strings"

	commandv1 "trivet/proto/trivet/command/v1"
)

// Verify recomputes the digest and indexes from the rows and checks the invariants
// between tables. It scans the whole state and returns an [*InvariantError] on any
// mismatch.
func (r *Root) Verify() error {
	v := &verifier{enc: newEncoder(), revision: r.revision}
	for t := range r.allTables {
		t.verify(v)
	}
	if v.total != r.sum {
		v.fail("the stored digest does not match the rows")
	}
	if v.err != nil {
		return v.err
	}
	return r.checkInvariants()
}

type verifier struct {
	enc      *encoder
	revision uint64
	total    sum
	err      error
}

func (v *verifier) fail(format string, args ...any) {
	if v.err == nil {
		v.err = &InvariantError{Detail: fmt.Sprintf(format, args...)}
	}
}

func (t *table[R]) verify(v *verifier) {
	want := make([]map[string]string, len(t.kind.index))
	for i := range want {
		want[i] = map[string]string{}
	}
	t.rows.Scan(func(key string, s *stored) bool {
		row := s.row.(R)
		if t.kind.key(row) != key {
			v.fail("%v: a row is stored under %q", t.kind.id, key)
		}
		el := v.enc.element(t.kind.tag, key, func() { t.kind.encode(v.enc, row) })
		if el.sum != s.sum || el.size != s.size {
			v.fail("%v: row %q was modified after it was stored", t.kind.id, key)
		}
		v.total.add(el.sum)
		if create, modify := t.kind.revisions(row); create > modify || modify > v.revision {
			v.fail("%v: row %q has revisions %d and %d at revision %d",
				t.kind.id, key, create, modify, v.revision)
		}
		for i, prefixes := range t.kind.index {
			prefixes(row, func(prefix string) { want[i][prefix+key] = key })
		}
		return true
	})
	for i := range want {
		t.verifyIndex(v, i, want[i])
	}
}

// verifyIndex checks that index i holds exactly the entries in want, which the rows imply.
func (t *table[R]) verifyIndex(v *verifier, i int, want map[string]string) {
	n := 0
	t.indexes[i].Scan(func(at, key string) bool {
		n++
		if k, ok := want[at]; !ok || k != key {
			v.fail("%v: index %d has a dangling entry %q", t.kind.id, i, at)
		}
		return true
	})
	if n != len(want) {
		v.fail("%v: index %d has %d entries, not %d", t.kind.id, i, n, len(want))
	}
}

// checkInvariants returns the first violated invariant between rows.
func (r *Root) checkInvariants() error {
	for _, problems := range []iter.Seq[string]{
		r.sessionProblems, r.interceptProblems, r.workloadProblems, r.dedupeProblems, r.keyProblems,
		r.moduleProblems, r.instanceProblems, r.preflightProblems, r.rolloutProblems,
	} {
		for problem := range problems {
			return &InvariantError{Detail: problem}
		}
	}
	return nil
}

func (r *Root) sessionProblems(yield func(string) bool) {
	for row := range r.Sessions {
		var valid bool
		switch row.GetKind() {
		case commandv1.SessionKind_SESSION_KIND_CLIENT:
			valid = row.GetClient() != nil && row.GetAgent() == nil
		case commandv1.SessionKind_SESSION_KIND_AGENT:
			valid = row.GetAgent() != nil && row.GetClient() == nil
		}
		if !valid && !yield(fmt.Sprintf("session %q is neither a client nor an agent", row.GetId())) {
			return
		}
		isAgent := row.GetKind() == commandv1.SessionKind_SESSION_KIND_AGENT
		if strings.HasPrefix(row.GetId(), agentPrefix) != isAgent &&
			!yield(fmt.Sprintf("session %q has an id of the other kind", row.GetId())) {
			return
		}
	}
}

func (r *Root) interceptProblems(yield func(string) bool) {
	for row := range r.Intercepts {
		owner, ok := r.Session(row.GetSessionId())
		if (!ok || owner.GetKind() != commandv1.SessionKind_SESSION_KIND_CLIENT) &&
			!yield(fmt.Sprintf("intercept %q has no client session", row.GetId())) {
			return
		}
		if row.GetId() != InterceptID(row.GetSessionId(), row.GetSpec().GetName()) &&
			!yield(fmt.Sprintf("intercept %q has an id that is not its own", row.GetId())) {
			return
		}
		if agent := row.GetAgentSessionId(); agent != "" {
			if _, ok := r.Session(agent); !ok &&
				!yield(fmt.Sprintf("intercept %q is served by %q, which is gone", row.GetId(), agent)) {
				return
			}
		}
	}
}

func (r *Root) workloadProblems(yield func(string) bool) {
	for row := range r.Workloads {
		if (!validName(row.GetNamespace()) || !validName(row.GetName()) ||
			!slices.IsSortedFunc(row.GetPods(), comparePods) ||
			slices.ContainsFunc(row.GetPods(), func(p *commandv1.Pod) bool { return p.GetNode() == "" })) &&
			!yield(fmt.Sprintf("workload %q is malformed", workloadKind.key(row))) {
			return
		}
	}
}

func (r *Root) dedupeProblems(yield func(string) bool) {
	total := 0
	for w := range r.writers.all {
		results, size := 0, 0
		r.resultsOf(w.key(), func(a *storedResult) bool {
			s, _ := r.results.rows.Get(resultKind.key(a))
			results++
			size += s.size
			return true
		})
		if (results != w.results || size != w.bytes || w.usedAt < 0) &&
			!yield(fmt.Sprintf("writer %q is malformed", w.name)) {
			return
		}
		total += results
	}
	if total != r.results.rows.Len() {
		yield("a stored result belongs to no writer")
	}
}

// keyProblems yields rows with empty keys, and kinds of cluster key with more than
// one active key.
func (r *Root) keyProblems(yield func(string) bool) {
	for _, empty := range []bool{
		hasEmptyKey(&r.sessions), hasEmptyKey(&r.intercepts), hasEmptyKey(&r.nodes), hasEmptyKey(&r.identities),
		hasEmptyKey(&r.tokens), hasEmptyKey(&r.configs), hasEmptyKey(&r.servers), hasEmptyKey(&r.keys), hasEmptyKey(&r.policies),
		hasEmptyKey(&r.bundles), hasEmptyKey(&r.modules), hasEmptyKey(&r.rollouts),
	} {
		if empty && !yield("a row has no key") {
			return
		}
	}
	active := map[string]bool{}
	for row := range r.Keys {
		if row.GetActive() && active[row.GetKind()] && !yield(fmt.Sprintf("two keys of kind %q are active", row.GetKind())) {
			return
		}
		active[row.GetKind()] = active[row.GetKind()] || row.GetActive()
	}
}

func hasEmptyKey[R any](t *table[R]) bool {
	_, ok := t.rows.Get("")
	return ok
}
