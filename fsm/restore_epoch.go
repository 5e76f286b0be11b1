package fsm

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"slices"

	commandv1 "trivet/proto/trivet/command/v1"
)

// restoreState replaces the state in one step, so a restore has happened on a quorum or has not happened.
func (t *tx) restoreState(op *commandv1.RestoreState) *commandv1.Result {
	if res := t.operatorOnly("the whole state"); res != nil {
		return res
	}
	current := t.work
	switch {
	case op.GetUpload() != "" && op.GetUpload() == current.meta.GetRestoredUpload():
		return done()
	case op.GetIfRestoreEpoch() != current.meta.GetRestoreEpoch():
		return withHint(errorf(commandv1.Code_CODE_ABORTED, "the cluster was restored or recovered meanwhile"), restoreAgain)
	case !current.isStaging(op.GetUpload()):
		return rejectDisplacedUpload()
	}
	saved, err := current.readParts()
	if err != nil {
		return invalid("read the uploaded state: %v", err)
	}
	if saved.meta.GetClusterId() != current.meta.GetClusterId() {
		return invalid("the uploaded state is of cluster %q, not %q", saved.meta.GetClusterId(), current.meta.GetClusterId())
	}
	next := &tx{work: saved, enc: t.enc, cmd: t.cmd}
	next.succeed(current, op)
	if res := saved.checkServersAllowed(); res != nil {
		return res
	}
	// Otherwise no server could load its next snapshot.
	if err := saved.checkInvariants(); err != nil {
		return errorf(commandv1.Code_CODE_INTERNAL, "%v", err)
	}
	*t.work = *saved
	return done()
}

// succeed prepares a saved state, in t.work, to take the place of current. Its restore epoch and revision
// exceed the values in both states, so that nodes and watchers do not mistake it for stale data, and its time
// does not move backward. Revocations in current stay in force. If current may have missed some, only the
// machines and the caller keep their certificates.
func (t *tx) succeed(current *Root, op *commandv1.RestoreState) {
	root := t.work
	continuous, covered := current.Continues(root), current.HasDistrusted(root)
	root.meta.Time = max(root.meta.GetTime(), current.meta.GetTime())
	root.meta.ClockOffset = current.meta.GetClockOffset()
	root.meta.RestoreEpoch = max(root.meta.GetRestoreEpoch(), current.meta.GetRestoreEpoch()) + 1
	if !continuous {
		// Nodes may have seen epochs that neither state knows. The Unix time exceeds them.
		root.meta.RestoreEpoch = max(root.meta.GetRestoreEpoch(), uint64(root.meta.GetTime()/1e9))
	}
	root.meta.RestoredUpload = op.GetUpload()
	root.revision = max(root.revision+1, current.revision)
	root.epoch = current.epoch + 1
	root.bounds = current.bounds
	t.keepServers(current)

	// The nodes may have received other assignments since the state was saved.
	for _, old := range slices.Collect(root.instances.all) {
		row := edit(old)
		row.State = instanceInit
		put(t, &root.instances, row)
	}
	for _, row := range slices.Collect(root.Questions) {
		drop(t, &root.questions, row.GetId()) // nobody watches any more
	}
	t.dropParts()
	t.keepIdentities(current, continuous)
	t.keepTokens(current)
	if op.GetNewKeys() {
		t.replaceKeys(current)
	} else {
		t.keepKeys(current)
	}
	t.keepDistrust(current, continuous, covered, op)
}

// keepServers keeps what describes the servers and their log, which a restore does not change.
func (t *tx) keepServers(current *Root) {
	t.work.meta.Origin = current.Origin()
	t.work.position = current.position
	t.work.history = current.history
	t.work.commandVersion = current.commandVersion
	for _, row := range slices.Collect(t.work.Servers) {
		drop(t, &t.work.servers, row.GetId())
	}
	for row := range current.Servers {
		t.work.servers.set(t.enc, &t.work.sum, row.GetId(), row)
	}
}

// checkServersAllowed rejects a state with which a server would be lost to the cluster.
func (r *Root) checkServersAllowed() *commandv1.Result {
	for server := range r.Servers {
		name := roleServer + "/" + server.GetName()
		if row, _ := r.Identity("spiffe://" + r.meta.GetClusterId() + "/" + name); row.GetDenied() {
			return withHint(errorf(commandv1.Code_CODE_FAILED_PRECONDITION, "the snapshot denies %s, which is one of these servers", name),
				"nothing was changed; replace that server with one of another name")
		}
	}
	return nil
}

// HasDistrusted reports whether a repair has revoked the users' certificates since saved, so that another need not.
func (r *Root) HasDistrusted(saved *Root) bool {
	const rounding = 1e9 // see nextCutoff
	return r.IsRepaired() && r.Lineage() == saved.Lineage() && r.meta.GetDistrust().GetCutoff()+rounding > saved.meta.GetTime()
}

// keepDistrust decides which of the users' certificates outlast a restore. covered is the result of [Root.HasDistrusted].
func (t *tx) keepDistrust(current *Root, continuous, covered bool, op *commandv1.RestoreState) {
	live, saved := current.meta.GetDistrust(), t.work.meta.GetDistrust()
	if op.GetNewKeys() || live.GetCutoff() >= saved.GetCutoff() {
		t.work.meta.Distrust = live
	}
	if continuous {
		return
	}
	switch {
	case covered:
		t.revokeSavedTokens(current)
	case !op.GetNewKeys():
		t.distrustUsers(t.cmd.GetIdentity(), op.GetOperatorCutoff())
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

// Origin identifies the bootstrap from which the servers' log descends, or is "" before that. Unlike the lineage,
// no restore changes it. Servers of different origins are separate clusters, even with copies of one state.
func (r *Root) Origin() string {
	if r.meta.GetClusterId() == "" {
		return ""
	}
	return cmp.Or(r.meta.GetOrigin(), r.Lineage())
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
