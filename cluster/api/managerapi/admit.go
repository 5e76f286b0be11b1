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

// AdmitClient decides, for the node that asks, on a published client that came to
// the agent service of a pod in plain text. All that such a client shows is its
// session: one that was made with a certificate is of no use there, and any other
// gets no further than over the manager's own listener for its kind.
func (s *Service) AdmitClient(ctx context.Context, req *nodev1.AdmitClientRequest) error {
	client, err := s.lookup(ctx, req.GetSessionId())
	switch {
	case err != nil:
		return err
	case client.GetClient() == nil:
		return unknownSession(req.GetSessionId())
	case !client.GetCompat():
		return errs.New(codes.PermissionDenied, "CERTIFICATE_NEEDED", "session %q was made with a certificate", client.GetId()).
			WithHint("it is served over connections with that certificate, through the manager")
	}
	agent, err := s.lookup(ctx, agentSession+req.GetPodUid())
	switch {
	case err != nil:
		return err
	case agent.GetIdentity() != authz.Caller(ctx).String():
		return errs.New(codes.PermissionDenied, "NOT_YOUR_POD", "%s has no agent beside pod %q", authz.Caller(ctx), req.GetPodUid())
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
	question := egress.Question{
		Root: s.cfg.Core.Root(), Client: client, To: to, Manages: manages,
		Dials: func(session string) bool { return session == agent.GetId() },
	}
	question.Network = s.network(question.Root)
	if s.pods.Choose(question).Allowed {
		return nil
	}
	// What allows it may be newer than what this server shows.
	if question.Root, err = s.cfg.Core.Read(ctx, engine.Linearizable, 0); err != nil {
		return err
	}
	if s.pods.Choose(question).Allowed {
		return nil
	}
	return notAllowed(to)
}
