//go:build linux

package listener

import (
	"context"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"trivet/cluster/auth/roles"
	"trivet/cluster/consensus/engine"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// A Gate rejects RPCs while any of its functions returns an error. Server-to-server and
// diagnostic RPCs always pass, because they are needed to repair the server.
type Gate []func() error

// ungated lists the method prefixes that bypass a Gate.
var ungated = []string{
	"/grpc.health.",
	"/grpc.reflection.",
	"/trivet.peer.v1.Peer/",
	operatorsvc.Operator_Status_FullMethodName,
	operatorsvc.Operator_Diagnose_FullMethodName,
	operatorsvc.Operator_ProfileProcess_FullMethodName,
	operatorsvc.Operator_Digest_FullMethodName,
	operatorsvc.Operator_TransferLeadership_FullMethodName,
}

// checkGate applies h.Gate, h.AdmitCall and [engine.MetaRequireLeader] to a call.
func (h Handlers) checkGate(ctx context.Context, method string) error {
	matches := func(prefix string) bool { return strings.HasPrefix(method, prefix) }
	if err := h.findObstacle(roles.Caller(ctx)); err != nil && !slices.ContainsFunc(ungated, matches) {
		return err
	}
	if h.AdmitCall != nil {
		if err := h.AdmitCall(ctx, method); err != nil {
			return err
		}
	}
	if len(metadata.ValueFromIncomingContext(ctx, engine.MetaRequireLeader)) == 0 {
		return nil
	}
	if _, avoid := h.Members(); avoid {
		return errs.Errorf(codes.Unavailable, "this server is not serving").WithHint("use another server; `trivet status` shows why")
	}
	return nil
}

func (h Handlers) findObstacle(caller pki.ID) error {
	for _, condition := range h.Gate {
		if err := condition(); err != nil {
			return err
		}
	}
	if h.AdmitUser == nil || !caller.Role.IsUser() {
		return nil
	}
	return h.AdmitUser(caller)
}
