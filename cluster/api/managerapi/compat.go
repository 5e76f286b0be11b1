package managerapi

import (
	"context"

	"google.golang.org/grpc/codes"

	"trivet/cluster/access"
	"trivet/cluster/authz"
	"trivet/cluster/engine"
	"trivet/internal/errs"
	"trivet/proto/telepresence/manager"
	commandv1 "trivet/proto/trivet/command/v1"
)

// checkManaged rejects namespaces outside the caller's confinement.
func checkManaged(ctx context.Context, namespaces ...string) error {
	c := authz.Confined(ctx)
	if c == nil {
		return nil
	}
	for _, ns := range namespaces {
		if !c.Allows(ns) {
			return access.NotManaged(ns)
		}
	}
	return nil
}

// actingIdentity returns the identity under which the caller acts on its session. A
// compat client keeps the session's identity even if its source address has
// changed.
func actingIdentity(ctx context.Context, row *commandv1.SessionRow) string {
	if row.GetCompat() && authz.Confined(ctx) != nil {
		return row.GetIdentity()
	}
	return authz.Caller(ctx).String()
}

// ownsConfined reports whether a caller without a certificate owns the session.
// Client session IDs are unguessable, so knowing one is sufficient. Agent session
// IDs derive from the pod, so the source address must match too.
func ownsConfined(ctx context.Context, row *commandv1.SessionRow) bool {
	return row.GetCompat() && (row.GetKind() == commandv1.SessionKind_SESSION_KIND_CLIENT || row.GetIdentity() == authz.Caller(ctx).String())
}

// authorizeCompatAgent admits an agent without a certificate only for workloads
// that no node reports. Those have trusted agents, and one mismatched agent would
// disable them all.
func (s *Service) authorizeCompatAgent(ctx context.Context, info *manager.AgentInfo) error {
	if err := checkManaged(ctx, info.GetNamespace()); err != nil {
		return err
	}
	root, err := s.cfg.Core.Read(ctx, engine.Linearizable, 0)
	if err != nil {
		return err
	}
	if row, ok := root.Workload(info.GetNamespace(), info.GetName()); ok && len(row.GetPods()) > 0 {
		return errs.New(codes.PermissionDenied, "NOT_YOUR_WORKLOAD", "workload %s.%s is served by a node's agents",
			info.GetName(), info.GetNamespace()).WithHint("agents without a certificate are for workloads that no node reports")
	}
	return nil
}
