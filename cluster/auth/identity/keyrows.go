//go:build linux

package identity

import (
	"strings"

	"trivet/fsm"
	"trivet/internal/auth/provision"
	commandv1 "trivet/proto/trivet/command/v1"
)

// Kinds of key rows. A row's ID starts with its kind.
const (
	// KindIssuing is an issuing CA. Its ID ends with the certificate's serial number.
	KindIssuing = provision.KindIssuing
	// KindSeal is a seal key other than the first. Its ID ends with the key ID.
	KindSeal = "seal"
)

func sealID(key string) string { return KindSeal + "/" + key }

// sealKeyID returns the ID of the seal key stored in row.
func sealKeyID(row *commandv1.KeyRow) string { return strings.TrimPrefix(row.GetId(), KindSeal+"/") }

// keyRows returns the key rows of a kind.
func keyRows(root *fsm.Root, kind string) []*commandv1.KeyRow {
	var out []*commandv1.KeyRow
	for row := range root.Keys {
		if row.GetKind() == kind {
			out = append(out, row)
		}
	}
	return out
}

// activeKey returns the active row of a kind, or nil.
func activeKey(root *fsm.Root, kind string) *commandv1.KeyRow {
	for _, row := range keyRows(root, kind) {
		if row.GetActive() {
			return row
		}
	}
	return nil
}

func sealedCA(row *commandv1.KeyRow) provision.SealedCA {
	return provision.SealedCA{ID: row.GetId(), Certificate: row.GetPublic(), SealedKey: row.GetSealed()}
}
