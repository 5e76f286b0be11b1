//go:build linux

package carrierapi

import (
	"context"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/cluster/audit"
	"trivet/cluster/auth/grants"
	"trivet/cluster/auth/roles"
	"trivet/cluster/catalog"
	"trivet/cluster/consensus/engine"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/ticket"
	"trivet/internal/auth/view"
	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

// maxPurpose is the maximum length of a purpose in bytes.
const maxPurpose = 200

// An auditedService is a node service for users. The manager records each access;
// the node authorizes the individual RPCs.
type auditedService struct {
	endpoint func(node string) string // the service's name at a relay
	action   string                   // the action in the audit log
	maxNodes int                      // per request
}

var auditedServices = map[carrierv1.Service]auditedService{
	carrierv1.Service_SERVICE_DEBUG:   {ticket.DebugEndpoint, "node.debug", 1},
	carrierv1.Service_SERVICE_ROWS:    {ticket.RowsEndpoint, "node.rows", 100},
	carrierv1.Service_SERVICE_INSPECT: {ticket.InspectEndpoint, "node.inspect", 1},
}

// auditedTickets issues tickets for an audited service.
func (s *Service) auditedTickets(
	ctx context.Context, m minter, req *carrierv1.GetRelayTicketsRequest,
) (*carrierv1.GetRelayTicketsResponse, error) {
	service, ok := auditedServices[req.GetService()]
	if !ok {
		return nil, errs.Errorf(codes.InvalidArgument, "unknown node service %s", req.GetService())
	}
	m.endpoint = service.endpoint
	if m.caller.Role == pki.RoleNode {
		resp := m.newOffer()
		resp.ValidFor = int64(ticket.RelayTTL)
		return resp, nil
	}
	nodes, purpose := req.GetNodes(), req.GetPurpose()
	if len(purpose) > maxPurpose {
		return nil, errs.Errorf(codes.InvalidArgument, "purpose is %d bytes long; the limit is %d", len(purpose), maxPurpose)
	}
	if n := len(nodes); n == 0 || n > service.maxNodes {
		return nil, errs.Errorf(codes.InvalidArgument, "tickets requested for %d nodes; must be 1 to %d", n, service.maxNodes)
	}
	peers, err := s.mintPeers(ctx, m, req)
	if err != nil {
		return nil, err
	}
	record := audit.Event{
		Identity: m.caller.String(), Action: service.action, Subject: strings.Join(nodes, " "), Detail: purpose,
	}
	if m.caller.Role == pki.RoleClient {
		// Developers reach nodes with every "trivet top".
		s.cfg.Audit.WriteRecurring(record)
	} else {
		s.cfg.Audit.Write(record)
	}
	resp := m.newResponse()
	resp.Nodes, resp.ValidFor = peers, int64(ticket.RelayTTL)
	return resp, nil
}

// mintPeers returns a ticket for each node of req. It fails unless the caller can use the service on all of them.
func (s *Service) mintPeers(ctx context.Context, m minter, req *carrierv1.GetRelayTicketsRequest) ([]*carrierv1.Peer, error) {
	level := engine.Linearizable
	if !s.cfg.HasLeader() { // GetRelayTickets has allowed that
		level = engine.Stale
	}
	root, err := s.cfg.Core.Read(ctx, level, 0)
	if err != nil {
		return nil, err
	}
	mayReach, err := s.findReachable(ctx)
	if err != nil {
		return nil, err
	}
	peers := make([]*carrierv1.Peer, len(req.GetNodes()))
	for i, name := range req.GetNodes() {
		row, ok := root.Node(name)
		if !ok || !mayReach(name) {
			return nil, errs.Errorf(codes.NotFound, "node %q not found", name).
				WithHint("run `trivet admin node list` to see the nodes")
		}
		if req.GetService() == carrierv1.Service_SERVICE_DEBUG && !row.GetDebug() {
			return nil, errs.Errorf(codes.FailedPrecondition, "debugging is disabled on node %q", name).
				WithHint("set debug.enabled to true in the node's configuration and restart the node")
		}
		peers[i] = &carrierv1.Peer{Node: name, Identity: row.GetIdentity(), Ticket: m.mintTicket(ticket.Reach, name)}
	}
	return peers, nil
}

// findReachable returns a test for the nodes whose services the caller may use. The only
// service for clients is the row service.
func (s *Service) findReachable(ctx context.Context) (func(node string) bool, error) {
	if roles.Caller(ctx).Role != pki.RoleClient {
		return func(string) bool { return true }, nil
	}
	v, err := s.cfg.Access.RequireView(ctx, grants.Caller(ctx), "", "")
	return func(node string) bool {
		row, known := s.cfg.Core.Root().Node(node)
		return known && catalog.MayHaveRows(s.cfg.Catalog, row, func(namespace string) bool { return view.ShowsSome(v, namespace) })
	}, err
}
