package fsm

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"slices"

	commandv1 "trivet/proto/trivet/command/v1"
)

// RestoreOptions describe a restore.
type RestoreOptions struct {
	// NewKeys is set for servers with another root or keyring. It discards the snapshot's keys, tokens and sessions.
	NewKeys bool
	// Operator is the URI of who restores, and OperatorCutoff the generation of their certificate.
	Operator       string
	OperatorCutoff int64
}

// Restored returns a copy of s prepared to replace the live state current. Its
// restore epoch and revision exceed the values in both states, so that nodes and
// watchers do not mistake it for stale data, and its time does not move backward.
// All module instances are reset, because the nodes may have received other
// assignments since s was taken. Revocations in current stay in force. If current
// may have missed some, only the machines and the operator in o keep their certificates.
func (s *Snapshot) Restored(current *Root, o RestoreOptions) (*Snapshot, error) {
	// Decoding yields a mutable copy without touching the trees that readers share.
	var buf bytes.Buffer
	if _, err := s.WriteTo(&buf); err != nil {
		return nil, err
	}
	root, _, err := readSnapshot(&buf)
	if err != nil {
		return nil, err
	}
	continuous := current.Continues(s.root)
	root.meta.Time = max(root.meta.GetTime(), current.meta.GetTime())
	root.meta.ClockOffset = current.meta.GetClockOffset()
	root.meta.RestoreEpoch = max(root.meta.GetRestoreEpoch(), current.meta.GetRestoreEpoch()) + 1
	if !continuous {
		// Nodes may have seen epochs that neither state knows. The Unix time exceeds them.
		root.meta.RestoreEpoch = max(root.meta.GetRestoreEpoch(), uint64(root.meta.GetTime()/1e9))
	}
	root.revision = max(root.revision, current.revision) + 1
	// A node that saw a higher term of the old servers would reject the next entries.
	root.position.Term = current.position.Term
	root.history = current.history
	root.history.current.last = restoredAway

	t := &tx{work: root, enc: newEncoder()}
	covered := current.HasDistrusted(s.root)
	for _, old := range slices.Collect(root.instances.all) {
		row := edit(old)
		row.State = instanceInit
		put(t, &root.instances, row)
	}
	for _, row := range slices.Collect(root.Questions) {
		drop(t, &root.questions, row.GetId()) // nobody watches any more
	}
	t.keepIdentities(current, continuous)
	t.keepTokens(current)
	if o.NewKeys {
		t.replaceKeys(current)
	} else {
		t.keepKeys(current)
	}
	t.keepDistrust(current, continuous, covered, o)
	return &Snapshot{root: root.publish(newRoot())}, nil
}

// HasDistrusted reports whether a repair has revoked the users' certificates since saved, so that another need not.
func (r *Root) HasDistrusted(saved *Root) bool {
	const rounding = 1e9 // see nextCutoff
	return r.IsRepaired() && r.Lineage() == saved.Lineage() && r.meta.GetDistrust().GetCutoff()+rounding > saved.meta.GetTime()
}

// keepDistrust decides which of the users' certificates outlast a restore. covered is the result of [Root.HasDistrusted].
func (t *tx) keepDistrust(current *Root, continuous, covered bool, o RestoreOptions) {
	live, saved := current.meta.GetDistrust(), t.work.meta.GetDistrust()
	if o.NewKeys || live.GetCutoff() >= saved.GetCutoff() {
		t.work.meta.Distrust = live
	}
	if continuous {
		return
	}
	// Servers of version 1 would drop the field, and with it the revocation.
	t.work.commandVersion = max(t.work.commandVersion, 2)
	switch {
	case covered:
		t.revokeSavedTokens(current)
	case !o.NewKeys:
		t.distrustUsers(o.Operator, o.OperatorCutoff)
	case !current.IsRepaired():
		t.work.meta.Distrust = new(commandv1.Distrust) // the new CA has issued nothing that is older than the servers
	}
}

// Lineage identifies the bootstrap from which the state descends. Unlike the cluster
// ID, it differs on fresh servers with the same credentials, until a restore.
func (r *Root) Lineage() string {
	sum := sha256.Sum256(r.meta.GetDedupeKey())
	return hex.EncodeToString(sum[:8])
}

// Continues reports whether r is known to have seen the revocations since saved. It is
// false on fresh servers, even if they have restored a snapshot before.
func (r *Root) Continues(saved *Root) bool {
	if r.Lineage() != saved.Lineage() {
		return false
	}
	for row := range saved.servers.all {
		if _, ok := r.servers.get(row.GetId()); ok {
			return true
		}
	}
	return r.meta.GetRestoreEpoch() == saved.meta.GetRestoreEpoch()
}

// keepIdentities keeps the later version of each identity. Unless the history is
// continuous, that version may be unaware of the other and cannot lift its limits.
func (t *tx) keepIdentities(current *Root, continuous bool) {
	for newer := range current.identities.all {
		older, _ := t.work.identities.get(newer.GetUri())
		if older.GetChangedAt() > newer.GetChangedAt() {
			older, newer = newer, older
		}
		row := edit(newer)
		row.Cutoff, row.DeniedAt = max(newer.GetCutoff(), older.GetCutoff()), max(newer.GetDeniedAt(), older.GetDeniedAt())
		if !continuous && older.GetDenied() {
			row.Denied, row.Reason = true, older.GetReason()
		}
		if row.GetScope() == nil {
			row.Scope = older.GetScope()
		}
		put(t, &t.work.identities, row)
		t.evictClaims(row.GetUri())
		if row.GetDenied() {
			t.removeSessions(slices.Collect(t.work.SessionsOf(row.GetUri()))...)
		}
	}
}

// keepTokens keeps the uses and revocations of both states. It includes tokens created
// since the snapshot, or restoring a later snapshot next would revive them.
func (t *tx) keepTokens(current *Root) {
	for live := range current.tokens.all {
		row := edit(live)
		saved, ok := t.work.tokens.get(live.GetId())
		if ok && saved.GetUsesLeft() < live.GetUsesLeft() {
			row = edit(saved)
		}
		row.Revoked = live.GetRevoked() || saved.GetRevoked()
		put(t, &t.work.tokens, row)
	}
	t.revokeTokens(func(row *commandv1.TokenRow) bool {
		creator, _ := t.work.identities.get(row.GetCreatedBy())
		return row.GetCreatedAt() < creator.GetDeniedAt()
	})
}

// revokeSavedTokens revokes the tokens that current does not have.
func (t *tx) revokeSavedTokens(current *Root) {
	t.revokeTokens(func(row *commandv1.TokenRow) bool {
		_, ok := current.tokens.get(row.GetId())
		return !ok
	})
}

// kindSeal equals identity.KindSeal.
const kindSeal = "seal"

// keepKeys prevents a restore from undoing a rotation. The keys of fresh servers do not
// count, because they come from the original credentials, unless those keys have been retired.
func (t *tx) keepKeys(current *Root) {
	fresh := current.Lineage() != t.work.Lineage()
	retired := slices.ContainsFunc(slices.Collect(current.keys.all), (*commandv1.KeyRow).GetRetired)
	original := fresh && !retired
	older := slices.Compare(current.keysVersion(), t.work.keysVersion()) < 0
	if original || older {
		return
	}
	for _, saved := range slices.Collect(t.work.keys.all) {
		row := edit(saved)
		row.Active = false
		switch {
		case saved.GetKind() == kindSeal: // the restored secrets need it
		case fresh:
			row.Retired, row.Sealed, row.Kept = true, nil, nil
		default:
			drop(t, &t.work.keys, saved.GetId())
			continue
		}
		put(t, &t.work.keys, row)
	}
	if fresh {
		t.revokeSavedTokens(current)
	}
	t.copyKeys(current)
}

// replaceKeys removes everything that depends on the snapshot's keys.
func (t *tx) replaceKeys(current *Root) {
	for _, saved := range slices.Collect(t.work.keys.all) {
		drop(t, &t.work.keys, saved.GetId())
	}
	t.copyKeys(current)
	t.work.meta.DedupeKey = current.meta.GetDedupeKey()
	t.revokeSavedTokens(current)
	t.removeSessions(slices.Collect(t.work.Sessions)...)
}

func (t *tx) copyKeys(current *Root) {
	for row := range current.keys.all {
		// Unlike put, set preserves the revisions that order the seal keys.
		t.work.keys.set(t.enc, &t.work.sum, row.GetId(), row)
	}
}

// keysVersion orders key tables by their newest key and then by their latest change.
func (r *Root) keysVersion() []int64 {
	var created, modified int64
	for row := range r.keys.all {
		created, modified = max(created, row.GetCreatedAt()), max(modified, int64(row.GetModifyRevision()))
	}
	return []int64{created, modified}
}

// credentials returns the part of r that [Snapshot.Restored] reads from the live state.
func (r *Root) credentials() *Root {
	part := newRoot()
	part.meta, part.revision, part.position, part.history = r.meta, r.revision, r.position, r.history
	part.identities, part.tokens, part.keys, part.servers = r.identities, r.tokens, r.keys, r.servers
	return part
}

// MissedRevocations returns nil unless identities, tokens or keys changed between seen
// and the latest [Machine.Restore]. The result is only valid as an argument to
// [Snapshot.Restored].
func (m *Machine) MissedRevocations(seen *Root) *Root {
	last := m.replaced.Load()
	if last == nil {
		return nil
	}
	rotated := seen.keys.rows.Len() > 0 && last.keys.rows != seen.keys.rows
	if rotated || last.identities.rows != seen.identities.rows || last.tokens.rows != seen.tokens.rows {
		return last
	}
	return nil
}
