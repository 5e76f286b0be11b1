package fsm

import (
	"strings"

	commandv1 "trivet/proto/trivet/command/v1"
)

// Roles with special rules in the state machine.
const (
	roleOperator = "operator"
	roleNode     = "node"
	roleServer   = "server"
)

// roleOf parses spiffe://<cluster>/<role>/<name>. It returns empty strings for any
// other URI.
func roleOf(uri string) (role, name string) {
	rest, ok := strings.CutPrefix(uri, "spiffe://")
	if !ok {
		return "", ""
	}
	cluster, path, _ := strings.Cut(rest, "/")
	role, name, ok = strings.Cut(path, "/")
	if !ok || cluster == "" || role == "" || name == "" {
		return "", ""
	}
	return role, name
}

// mayActFor reports whether the caller may use a session of the given identity. The
// leader, which has no identity, may use any.
func (t *tx) mayActFor(identity string) bool {
	caller := t.cmd.GetIdentity()
	return caller == "" || caller == identity
}

func sessionNotOwned(sessionID string) *commandv1.Result {
	return reject(commandv1.Code_CODE_PERMISSION_DENIED, ReasonSessionNotYours,
		"session %q belongs to another identity", sessionID)
}

// checkNodeIdentity rejects a node's command on behalf of another node.
func (t *tx) checkNodeIdentity(name string) *commandv1.Result {
	if role, own := roleOf(t.cmd.GetIdentity()); role == roleNode && own != name {
		return reject(commandv1.Code_CODE_PERMISSION_DENIED, ReasonNodeNotYours,
			"node %q may not act for node %q", own, name)
	}
	return nil
}

func (t *tx) putIdentity(op *commandv1.PutIdentity) *commandv1.Result {
	if op.GetUri() == "" {
		return invalid("identity must not be empty")
	}
	if res := checkLengths("identity", op.GetUri(), "reason", op.GetReason()); res != nil {
		return res
	}
	put(t, &t.work.identities, &commandv1.IdentityRow{
		Uri: op.GetUri(), Denied: op.GetDenied(), Reason: op.GetReason(), ChangedAt: t.now(),
	})
	return done()
}
