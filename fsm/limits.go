package fsm

import (
	"cmp"
	"iter"
	"math"
	"slices"

	"google.golang.org/protobuf/proto"

	commandv1 "trivet/proto/trivet/command/v1"
)

// DefaultLimits returns the values used for limits that are not set.
func DefaultLimits() *commandv1.Limits {
	return &commandv1.Limits{
		SessionsPerIdentity:    64,
		InterceptsPerIdentity:  128,
		InterceptsPerNamespace: 1000,
		ConfigKeys:             1_000_000,
		ConfigBytes:            256 << 20,
		Tokens:                 10_000,
		Policies:               1000,
		WorkloadsPerNode:       2000,
		Nodes:                  10_000,
		AgentsPerNode:          2000,
	}
}

// EffectiveLimits returns a copy of the cluster's limits with the defaults filled
// in.
func (r *Root) EffectiveLimits() *commandv1.Limits { return proto.CloneOf(r.limits) }

// WorkloadLimit returns the number of workloads that one node may report.
func (r *Root) WorkloadLimit() int { return int(r.limits.GetWorkloadsPerNode()) }

func limitsOf(meta *commandv1.MetaRow) *commandv1.Limits {
	l := DefaultLimits()
	proto.Merge(l, meta.GetLimits()) // Merge skips zero fields
	return l
}

func (t *tx) setLimits(op *commandv1.SetLimits) *commandv1.Result {
	if res := t.operatorOnly("limits"); res != nil {
		return res
	}
	if want := op.GetIfLimits(); want != nil && !proto.Equal(want, t.work.limits) {
		return withHint(reject(commandv1.Code_CODE_ABORTED, ReasonConflict, "the limits were changed concurrently"),
			"read the limits again and retry")
	}
	t.work.meta.Limits = op.GetLimits()
	t.work.limits = limitsOf(t.work.meta)
	t.announceMeta(nil)
	return done()
}

// sessionsOfKind yields an identity's sessions of one kind.
func (r *Root) sessionsOfKind(identity string, kind commandv1.SessionKind) iter.Seq[*commandv1.SessionRow] {
	return func(yield func(*commandv1.SessionRow) bool) {
		for row := range r.SessionsOf(identity) {
			if row.GetKind() == kind && !yield(row) {
				return
			}
		}
	}
}

// checkAgentCount enforces the caller's limit on agents. The leader is exempt. An agent that has
// gone needs no replacing, because it expires within about a minute.
func (t *tx) checkAgentCount() *commandv1.Result {
	caller, limit := t.cmd.GetIdentity(), t.work.limits.GetAgentsPerNode()
	agents := t.work.sessionsOfKind(caller, commandv1.SessionKind_SESSION_KIND_AGENT)
	if caller == "" || collectIfFull(t.work.sessions.rows.Len(), agents, limit) == nil {
		return nil
	}
	return overLimit("agentsPerNode", uint64(limit), "%s has reached its limit of %d sessions", caller, limit)
}

// upstreamSessionFactor multiplies sessionsPerIdentity to bound all clients of the
// upstream port together, because they choose their own names.
const upstreamSessionFactor = 64

func (r *Root) upstreamClients(yield func(*commandv1.SessionRow) bool) {
	for row := range r.Sessions {
		if row.GetUpstream() && row.GetClient() != nil && !yield(row) {
			return
		}
	}
}

// findSessionRoom returns the absent sessions that a new session must replace to stay within the
// limits, or a rejection if there are none. The leader has no limit of its own.
func (t *tx) findSessionRoom(op *commandv1.ArriveClient) (replaced []*commandv1.SessionRow, _ *commandv1.Result) {
	caller, rows, limit := t.cmd.GetIdentity(), t.work.sessions.rows.Len(), t.work.limits.GetSessionsPerIdentity()
	itself := func(row *commandv1.SessionRow) *commandv1.SessionRow { return row }

	// The leader's sessions are unbounded, so counting them would make each arrival slower than the last.
	if caller != "" {
		if own := collectIfFull(rows, t.work.sessionsOfKind(caller, commandv1.SessionKind_SESSION_KIND_CLIENT), limit); own != nil {
			row := findLongestAbsent(own, itself)
			if row == nil {
				return nil, allInUse("sessionsPerIdentity", uint64(limit), "%s has reached its limit of %d sessions", caller, limit)
			}
			replaced = append(replaced, row)
		}
	}
	if !op.GetUpstream() || slices.ContainsFunc(replaced, (*commandv1.SessionRow).GetUpstream) {
		return replaced, nil
	}
	limit = min(limit, math.MaxUint32/upstreamSessionFactor) * upstreamSessionFactor
	if all := collectIfFull(rows, t.work.upstreamClients, limit); all != nil {
		row := findLongestAbsent(all, itself)
		if row == nil {
			return nil, allInUse("sessionsPerIdentity", uint64(limit/upstreamSessionFactor),
				"the upstream port has reached its limit of %d sessions", limit)
		}
		replaced = append(replaced, row)
	}
	return replaced, nil
}

// interceptsOfIdentity yields an identity's intercepts and their children.
func (r *Root) interceptsOfIdentity(identity string) iter.Seq[*commandv1.InterceptRow] {
	return func(yield func(*commandv1.InterceptRow) bool) {
		for session := range r.SessionsOf(identity) {
			for row := range r.InterceptsOf(session.GetId()) {
				if !yield(row) {
					return
				}
			}
		}
	}
}

// findInterceptRoom is like findSessionRoom for a new intercept of session. It returns the
// intercepts of absent sessions. Children do not count.
func (t *tx) findInterceptRoom(
	session *commandv1.SessionRow, spec *commandv1.InterceptSpec,
) (replaced []*commandv1.InterceptRow, _ *commandv1.Result) {
	identity, namespace, rows := session.GetIdentity(), spec.GetNamespace(), t.work.intercepts.rows.Len()
	if identity == "" {
		return nil, nil
	}
	ownerOf := func(row *commandv1.InterceptRow) *commandv1.SessionRow {
		if !mayReplace(session, spec, row) {
			return nil
		}
		owner, _ := t.work.sessions.get(row.GetSessionId())
		return owner
	}

	limit := t.work.limits.GetInterceptsPerIdentity()
	if own := collectIfFull(rows, withoutChildren(t.work.interceptsOfIdentity(identity)), limit); own != nil {
		row := findLongestAbsent(own, ownerOf)
		if row == nil {
			return nil, allInUse("interceptsPerIdentity", uint64(limit), "%s has reached its limit of %d intercepts", identity, limit)
		}
		replaced = append(replaced, row)
		if row.GetSpec().GetNamespace() == namespace {
			return replaced, nil // that makes room in the namespace too
		}
	}
	limit = t.work.limits.GetInterceptsPerNamespace()
	inNamespace := withoutChildren(t.work.intercepts.byIndex(interceptsByWorkload, keyPart(namespace)))
	if all := collectIfFull(rows, inNamespace, limit); all != nil {
		row := findLongestAbsent(all, ownerOf)
		if row == nil {
			return nil, allInUse("interceptsPerNamespace", uint64(limit),
				"namespace %q has reached its limit of %d intercepts", namespace, limit)
		}
		replaced = append(replaced, row)
	}
	return replaced, nil
}

// mayReplace reports whether a new intercept of session may take the place of row, if the owner of row is absent.
func mayReplace(session *commandv1.SessionRow, spec *commandv1.InterceptSpec, row *commandv1.InterceptRow) bool {
	if row.GetSessionId() == session.GetId() {
		return false // the caller is evidently not absent
	}
	if session.GetUpstream() && !row.GetUpstream() {
		return false // an upstream client may displace only upstream intercepts
	}
	// Only this workload was authorized, and the caller's grant may cover no other.
	sameWorkload := row.GetSpec().GetNamespace() == spec.GetNamespace() && row.GetSpec().GetWorkload() == spec.GetWorkload()
	return row.GetIdentity() == session.GetIdentity() || sameWorkload
}

// collectIfFull returns the rows of have if they number at least limit, and otherwise nil. It skips
// counting if the whole table, which has tableRows, is below the limit.
func collectIfFull[R any](tableRows int, have iter.Seq[R], limit uint32) []R {
	if uint64(tableRows) < uint64(limit) {
		return nil
	}
	rows := slices.Collect(have)
	if uint64(len(rows)) < uint64(limit) {
		return nil
	}
	return rows
}

// findLongestAbsent returns the row whose session has been absent for longest, or nil if no
// session is absent. sessionOf returns nil for a row that must stay.
func findLongestAbsent[R any](rows []*R, sessionOf func(*R) *commandv1.SessionRow) *R {
	absent := slices.DeleteFunc(rows, func(row *R) bool { return !sessionOf(row).GetAbsent() })
	if len(absent) == 0 {
		return nil
	}
	// Being marked as absent is a session's latest modification.
	return slices.MinFunc(absent, func(a, b *R) int {
		x, y := sessionOf(a), sessionOf(b)
		return cmp.Or(cmp.Compare(x.GetModifyRevision(), y.GetModifyRevision()), cmp.Compare(x.GetCreateRevision(), y.GetCreateRevision()))
	})
}

// allInUse is overLimit for a limit that only connected clients fill.
func allInUse(name string, limit uint64, format string, args ...any) *commandv1.Result {
	return withHint(errorf(commandv1.Code_CODE_RESOURCE_EXHAUSTED, format+", and all are in use", args...),
		"stop a command that has one and retry in a few seconds, or ask an operator to raise it: trivet admin set limits/%s %d",
		name, 2*limit)
}

// overLimit returns a rejection with a hint on how to double the named limit.
func overLimit(name string, limit uint64, format string, args ...any) *commandv1.Result {
	return withHint(errorf(commandv1.Code_CODE_RESOURCE_EXHAUSTED, format, args...),
		"remove some, or ask an operator to raise it: trivet admin set limits/%s %d", name, 2*limit)
}

// firstRejection returns the first non-nil result.
func firstRejection(results ...*commandv1.Result) *commandv1.Result { return cmp.Or(results...) }
