//go:build linux

package telepresence

import (
	"context"
	"net/netip"
	"slices"

	"google.golang.org/grpc/codes"

	"trivet/cluster/auth/grants"
	"trivet/cluster/auth/roles"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/egress"
	"trivet/cluster/sessions"
	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	commandv1 "trivet/proto/trivet/command/v1"
	nodev1 "trivet/proto/trivet/node/v1"
)

// AdmitClient authorizes, on behalf of a node, an upstream client that reached a pod's
// agent service in plaintext. Such a client presents only its session ID, so sessions
// created with a certificate are rejected. Other sessions get the same access as on the
// servers' plaintext listener.
func (s *Service) AdmitClient(ctx context.Context, req *nodev1.AdmitClientRequest) (*nodev1.AdmitClientResponse, error) {
	client, err := s.cfg.Sessions.Lookup(ctx, req.GetSessionId())
	if err != nil {
		return nil, err
	}
	if err := checkUpstreamClient(req.GetSessionId(), client); err != nil {
		return nil, err
	}
	if err := s.confirmAdmission(ctx, client, req); err != nil {
		return nil, err
	}
	if req.GetName() == "" {
		return new(nodev1.AdmitClientResponse), nil
	}
	return s.admitLookup(ctx, client, req)
}

// admitLookup tells a pod how to answer a name as [Service.Lookup] would.
func (s *Service) admitLookup(
	ctx context.Context, client *commandv1.SessionRow, req *nodev1.AdmitClientRequest,
) (*nodev1.AdmitClientResponse, error) {
	scope, err := s.scope(ctx, grants.SessionOwner(client), client)
	if err != nil {
		return nil, err
	}
	resp := new(nodev1.AdmitClientResponse)
	for _, ip := range scope.WorkloadAddrs(req.GetName()) {
		resp.WorkloadAddresses = append(resp.WorkloadAddresses, ip.String())
	}
	// Outside Kubernetes, no name server knows the workloads, and the pod may not reach one.
	if s.authority != nil || len(resp.GetWorkloadAddresses()) == 0 {
		resp.Candidates = slices.DeleteFunc(req.GetCandidates(), scope.Hides)
	}
	return resp, nil
}

func (s *Service) confirmAdmission(ctx context.Context, client *commandv1.SessionRow, req *nodev1.AdmitClientRequest) error {
	agent, err := s.cfg.Sessions.Lookup(ctx, agentSessionPrefix+req.GetPodUid())
	if err != nil {
		return err
	}
	if err := s.admit(ctx, client, agent, req, true); !grants.IsDenied(err) {
		return err
	}
	// The local state may be stale; confirm before denying.
	if _, err := s.cfg.Core.Read(ctx, engine.Linearizable, 0); err != nil {
		return err
	}
	return s.admit(ctx, client, agent, req, true)
}

// RecheckClient is like AdmitClient for a client that is still connected. It uses the local
// state, audits nothing, and returns only definite denials, or Aborted if the pod has no agent.
func (s *Service) RecheckClient(ctx context.Context, a *carrierv1.Access) error {
	root := s.cfg.Core.Root()
	client, _ := root.Session(a.GetSessionId())
	if err := checkUpstreamClient(a.GetSessionId(), client); err != nil {
		return err
	}
	agent, ok := root.Session(agentSessionPrefix + a.GetPodUid())
	if !ok {
		// The agent is between sessions, as during an upgrade of its node.
		return errs.Errorf(codes.Aborted, "pod %q has no agent", a.GetPodUid())
	}
	err := s.admit(ctx, client, agent, &nodev1.AdmitClientRequest{PodUid: a.GetPodUid(), Destination: a.GetDestination()}, false)
	// A server that just started knows no destinations.
	tooEarly := errs.Reason(err) == reasonNotAllowed && s.cfg.Catalog.Ready(ctx) != nil
	if !grants.IsDenied(err) || tooEarly {
		return nil
	}
	return err
}

// checkUpstreamClient returns an error unless row is a client's session that needs no certificate.
func checkUpstreamClient(id string, row *commandv1.SessionRow) error {
	switch {
	case row.GetClient() == nil:
		return sessions.NotFound(id)
	case !row.GetUpstream():
		return errs.Errorf(codes.PermissionDenied, "session %q requires a client certificate", id).
			WithHint("connect through the manager with the session's certificate")
	}
	return nil
}

func (s *Service) admit(ctx context.Context, client, agent *commandv1.SessionRow, req *nodev1.AdmitClientRequest, audit bool) error {
	if agent.GetIdentity() != roles.Caller(ctx).String() {
		return errs.Errorf(codes.PermissionDenied, "%s has no agent for pod %q", roles.Caller(ctx), req.GetPodUid())
	}
	sub, info := grants.SessionOwner(client), agent.GetAgent()
	needed := grants.Request{Namespace: info.GetNamespace(), Workload: info.GetName(), Verb: grants.Use}
	if err := s.cfg.Access.Check(ctx, sub, needed); err != nil {
		return err
	}
	if req.GetDestination() == "" {
		return s.checkResolved(ctx, sub, req.GetResolved())
	}
	to, err := netip.ParseAddrPort(req.GetDestination())
	if err != nil {
		return errs.Errorf(codes.InvalidArgument, "destination: %w", err)
	}
	if egress.OnHostNetwork(s.cfg.Core.Root(), agent) {
		return notAllowed(to)
	}
	if servesFilesAt(agent, to) {
		if !audit {
			return s.cfg.Access.Check(ctx, sub, filesOf(agent))
		}
		return s.admitMount(ctx, sub, agent)
	}
	// The pod dials, whichever agent the manager would choose.
	from := egress.Workload{Namespace: info.GetNamespace(), Name: info.GetName()}
	if err := s.checkConnect(ctx, sub, from); err != nil {
		return err
	}
	route, err := s.route(ctx, sub, client, to, func(session string) bool { return session == agent.GetId() })
	if audit {
		route.Agent, route.From = agent.GetId(), from
		s.auditOutbound(sub, to, route, err)
	}
	return err
}

// checkResolved returns an error if an address belongs to a namespace that sub cannot list.
func (s *Service) checkResolved(ctx context.Context, sub grants.Subject, addrs []string) error {
	for _, text := range addrs {
		ip, err := netip.ParseAddr(text)
		if err != nil {
			return errs.Errorf(codes.InvalidArgument, "resolved address: %w", err)
		}
		if ip == s.cfg.APIServer.Addr() {
			continue
		}
		for _, ns := range s.pods.Namespaces(ip.Unmap()) {
			if err := s.cfg.Access.Check(ctx, asNetworkUser(sub), grants.Request{Namespace: ns, Verb: grants.List}); err != nil {
				return err
			}
		}
	}
	return nil
}
