package fsm

import (
	"slices"

	commandv1 "trivet/proto/trivet/command/v1"
)

// Limits on cluster keys. A sealed key takes a few hundred bytes, and a certificate
// chain a few thousand.
const (
	maxKeys     = 1000
	maxKeyText  = 256
	maxKeyBytes = 64 << 10
)

// mayChangeKeys reports whether the caller is the leader, a server or an operator.
func (t *tx) mayChangeKeys() bool {
	role, _ := RoleOf(t.cmd.GetIdentity())
	return t.cmd.GetIdentity() == "" || role == roleServer || role == roleOperator
}

// putKey stores a key. Activating it deactivates the other keys of its kind, which
// remain for verification and decryption.
func (t *tx) putKey(op *commandv1.PutKey) *commandv1.Result {
	key := op.GetKey()
	if !t.mayChangeKeys() {
		return errorf(commandv1.Code_CODE_PERMISSION_DENIED, "only servers and operators may change keys")
	}
	if res := checkKeyFields(key); res != nil {
		return res
	}
	old, exists := t.work.keys.get(key.GetId())
	if res := compareRevision("key", key.GetId(), old.GetModifyRevision(), op.IfModifyRevision); res != nil {
		return res
	}
	switch {
	case exists && old.GetKind() != key.GetKind():
		return invalid("key %q is of kind %q, not %q", key.GetId(), old.GetKind(), key.GetKind())
	case old.GetRetired():
		return invalid("key %q is retired", key.GetId())
	case op.GetRetirement() != nil && !key.GetActive():
		return invalid("only an active key can retire others")
	case old.GetActive() && !key.GetActive():
		// Its kind would be left without an active key.
		return withHint(errorf(commandv1.Code_CODE_FAILED_PRECONDITION, "key %q is in use", old.GetId()),
			"make another key of kind %q active first", old.GetKind())
	case !exists && t.work.keys.rows.Len() >= maxKeys:
		return errorf(commandv1.Code_CODE_RESOURCE_EXHAUSTED, "limit of %d keys reached", maxKeys)
	}
	if sealKey := op.GetRetirement().GetSealKey(); sealKey != nil {
		// This is the last step that can fail, as a command cannot roll back.
		if res := t.putKey(&commandv1.PutKey{Key: sealKey}); res.GetKey() == nil {
			return res
		}
	}
	row := edit(key)
	// A restore compares keys by age, so a step back of the clock must not reorder them.
	row.CreatedAt = max(t.now(), t.work.keysVersion()[0])
	if exists {
		row.CreatedAt = old.GetCreatedAt()
	}
	if row.GetActive() {
		t.deactivateOtherKeys(row)
	}
	put(t, &t.work.keys, row)
	if r := op.GetRetirement(); r != nil {
		t.retireKeys(row, r.GetKept())
	}
	return withKey(row)
}

func checkKeyFields(key *commandv1.KeyRow) *commandv1.Result {
	switch {
	case key.GetId() == "" || key.GetKind() == "":
		return invalid("key id and kind must not be empty")
	case len(key.GetId()) > maxKeyText || len(key.GetKind()) > maxKeyText || len(key.GetSealKeyId()) > maxKeyText:
		return invalid("key id, kind and seal key id must not be longer than %d bytes", maxKeyText)
	case len(key.GetSealed()) > maxKeyBytes || len(key.GetPublic()) > maxKeyBytes:
		return invalid("a key must not be longer than %d bytes", maxKeyBytes)
	}
	return nil
}

// deactivateOtherKeys leaves row as the only active key of its kind.
func (t *tx) deactivateOtherKeys(row *commandv1.KeyRow) {
	for _, other := range slices.Collect(t.work.Keys) {
		if other.GetKind() == row.GetKind() && other.GetId() != row.GetId() && other.GetActive() {
			other = edit(other)
			other.Active = false
			put(t, &t.work.keys, other)
		}
	}
}

// compareRevision rejects the command if want is set and differs from the row's
// revision.
func compareRevision(noun, key string, have uint64, want *uint64) *commandv1.Result {
	if want == nil || *want == have {
		return nil
	}
	return withHint(reject(commandv1.Code_CODE_ABORTED, ReasonConflict,
		"%s %q was changed: modify revision is %d, not %d", noun, key, have, *want),
		"read it again and retry")
}
