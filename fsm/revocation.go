package fsm

import (
	"slices"

	commandv1 "trivet/proto/trivet/command/v1"
)

// A CredentialsVersion is equal for two roots only if their identities, keys and distrust are.
type CredentialsVersion struct{ identities, keys, distrust any }

// CredentialsVersion identifies what decides which certificates are revoked.
func (r *Root) CredentialsVersion() CredentialsVersion {
	return CredentialsVersion{r.identities.rows, r.keys.rows, r.meta.GetDistrust()}
}

// distrustUsers revokes all tokens, and the certificates of all users but one operator, whose certificates
// stay valid from operatorCutoff on. Tokens of machines go too, because they may have been revoked or used.
func (t *tx) distrustUsers(operator string, operatorCutoff int64) {
	t.work.meta.Distrust = &commandv1.Distrust{Cutoff: t.nextCutoff(), Operator: operator, OperatorCutoff: operatorCutoff}
	t.revokeTokens(func(*commandv1.TokenRow) bool { return true })
}

// nextCutoff returns the cutoff of a new Distrust. It is rounded down, because certificates are dated in
// seconds, and one that is issued offline right afterwards must be valid.
func (t *tx) nextCutoff() int64 {
	return max(t.now()-t.now()%1e9, t.work.meta.GetDistrust().GetCutoff()+1)
}

// IsRepaired reports whether the state stems from a restore on other servers, or from a recovery.
func (r *Root) IsRepaired() bool {
	d := r.meta.GetDistrust()
	return d != nil && !d.GetFounding()
}

// retireKeys retires the other keys of the kind of active. It also revokes all tokens,
// because a forged operator may have created them.
func (t *tx) retireKeys(active *commandv1.KeyRow, kept []string) {
	for _, old := range slices.Collect(t.work.Keys) {
		if old.GetKind() == active.GetKind() && old.GetId() != active.GetId() {
			row := edit(old)
			row.Retired, row.Sealed, row.Kept = true, nil, kept
			put(t, &t.work.keys, row)
			kept = nil // one row holds the list for all
		}
	}
	t.revokeTokens(func(*commandv1.TokenRow) bool { return true })
}

func (t *tx) revokeTokens(match func(*commandv1.TokenRow) bool) {
	for _, row := range slices.Collect(t.work.Tokens) {
		if match(row) {
			t.revokeToken(&commandv1.RevokeToken{Id: row.GetId()})
		}
	}
}
