package fsm

import (
	"iter"
	"math"

	"google.golang.org/protobuf/proto"

	commandv1 "trivet/proto/trivet/command/v1"
)

const defaultInterceptsPerNamespace = 1000

// DefaultLimits returns the values used for limits that are not set.
func DefaultLimits() *commandv1.Limits {
	return &commandv1.Limits{
		SessionsPerIdentity:    64,
		InterceptsPerIdentity:  128,
		InterceptsPerNamespace: defaultInterceptsPerNamespace,
		ConfigKeys:             1_000_000,
		ConfigBytes:            256 << 20,
		Tokens:                 10_000,
		Policies:               1000,
		WorkloadsPerNode:       2000,
		Nodes:                  10_000,
		AgentsPerNode:          2000,
		StateBytesPerTenant:    16 << 20,
		WriteBytesPerTenant:    1 << 20,
	}
}

// EffectiveLimits returns a copy of the cluster's limits with the defaults filled
// in.
func (r *Root) EffectiveLimits() *commandv1.Limits { return proto.CloneOf(r.limits) }

// WriteBytesPerTenant returns the effective limit of that name, which the proposing server
// enforces.
func (r *Root) WriteBytesPerTenant() uint64 { return r.limits.GetWriteBytesPerTenant() }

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
	t.events = append(t.events, Event{
		Revision: t.revision(), Table: TableMeta, Key: metaKey, Op: Put, New: edit(t.work.meta),
	})
	return done()
}

// checkSessionLimit enforces the caller's limit on sessions of one kind. The leader
// is exempt.
func (t *tx) checkSessionLimit(kind commandv1.SessionKind, limit uint32, name string) *commandv1.Result {
	caller := t.cmd.GetIdentity()
	if caller == "" {
		return nil
	}
	have := func(yield func(*commandv1.SessionRow) bool) {
		for row := range t.work.SessionsOf(caller) {
			if row.GetKind() == kind && !yield(row) {
				return
			}
		}
	}
	return checkCount(t.work.sessions.rows.Len(), have, limit, name, "%s has reached its limit of %d sessions", caller, limit)
}

// compatSessionFactor multiplies sessionsPerIdentity to bound all clients of the
// compat port together, because they choose their own names.
const compatSessionFactor = 64

func (t *tx) checkCompatSessions(op *commandv1.ArriveClient) *commandv1.Result {
	if !op.GetCompat() {
		return nil
	}
	have := func(yield func(*commandv1.SessionRow) bool) {
		for row := range t.work.Sessions {
			if row.GetCompat() && row.GetClient() != nil && !yield(row) {
				return
			}
		}
	}
	limit := min(t.work.limits.GetSessionsPerIdentity(), math.MaxUint32/compatSessionFactor) * compatSessionFactor
	return checkCount(t.work.sessions.rows.Len(), have, limit, "sessionsPerIdentity",
		"the compat port has reached its limit of %d sessions", limit)
}

// checkCount rejects the command if have already yields limit rows. It skips
// counting if rows, the size of the whole table, is below the limit.
func checkCount[R any](rows int, have iter.Seq[R], limit uint32, name, format string, args ...any) *commandv1.Result {
	if uint64(rows) < uint64(limit) {
		return nil
	}
	n := uint32(0)
	for range have {
		n++
		if n >= limit {
			return overLimit(name, format, args...)
		}
	}
	return nil
}

// overLimit returns a rejection with a hint on how to raise the named limit.
func overLimit(name, format string, args ...any) *commandv1.Result {
	return withHint(errorf(commandv1.Code_CODE_RESOURCE_EXHAUSTED, format, args...),
		"remove some, or ask an operator to raise it: trivet operator limits set %s=N", name)
}

// firstRejection returns the first non-nil result.
func firstRejection(results ...*commandv1.Result) *commandv1.Result {
	for _, res := range results {
		if res != nil {
			return res
		}
	}
	return nil
}
