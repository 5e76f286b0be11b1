package managerapi

import (
	"context"
	"net/netip"

	"google.golang.org/grpc/codes"

	"trivet/cluster/authz"
	"trivet/cluster/egress"
	"trivet/cluster/engine"
	"trivet/internal/errs"
	nodev1 "trivet/proto/trivet/node/v1"
)

// AdmitClient authorizes, on behalf of a node, a stock Telepresence client that
// reached a pod's agent service in plaintext. Such a client presents only its
// session ID, so sessions created with a certificate are rejected and others get
// the same access as on the compat listener.
func (s *Service) AdmitClient(ctx context.Context, req *nodev1.AdmitClientRequest) error {
	client, err := s.lookupSession(ctx, req.GetSessionId())
	switch {
	case err != nil:
		return err
	case client.GetClient() == nil:
		return unknownSession(req.GetSessionId())
	case !client.GetCompat():
		return errs.New(codes.PermissionDenied, "CERTIFICATE_NEEDED", "session %q requires a client certificate", client.GetId()).
			WithHint("connect through the manager with the session's certificate")
	}
	agent, err := s.lookupSession(ctx, agentSessionPrefix+req.GetPodUid())
	switch {
	case err != nil:
		return err
	case agent.GetIdentity() != authz.Caller(ctx).String():
		return errs.New(codes.PermissionDenied, "NOT_YOUR_POD", "%s has no agent for pod %q", authz.Caller(ctx), req.GetPodUid())
	}
	manages := func(ns string) bool { return ns != "" && ns == client.GetClient().GetNamespace() }
	if c := s.cfg.Compat; c != nil && c.Clients {
		manages = c.Allows
	}
	if ns := agent.GetAgent().GetNamespace(); !manages(ns) {
		return notManaged(ns)
	}
	if req.GetDestination() == "" {
		return nil
	}
	to, err := netip.ParseAddrPort(req.GetDestination())
	if err != nil {
		return errs.New(codes.InvalidArgument, "BAD_CONNECTION", "destination: %w", err)
	}
	query := egress.Request{
		Root: s.cfg.Core.Root(), Client: client, To: to, Manages: manages,
		Dials: func(session string) bool { return session == agent.GetId() },
	}
	query.Network = s.network(query.Root)
	if s.pods.Choose(query).Allowed {
		return nil
	}
	// The local state may be stale; confirm before denying.
	if query.Root, err = s.cfg.Core.Read(ctx, engine.Linearizable, 0); err != nil {
		return err
	}
	if s.pods.Choose(query).Allowed {
		return nil
	}
	return notAllowed(to)
}
