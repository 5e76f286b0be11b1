package carrierapi

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/cluster/authz"
	"trivet/cluster/engine"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/internal/pki"
	"trivet/internal/ticket"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// reachPasses are given to a client per node and server, offerPasses to a
	// node per server.
	reachPasses = 8
	offerPasses = 16
	// mostPasses is what a caller with many connections to make gets at the most,
	// for all nodes together.
	mostPasses = 2048
	// morePasses is that for one node.
	morePasses = 128
	// maxNodes bounds an answer to about 2 MiB with five servers. What a client
	// intercepts on further nodes is served over the published contract.
	maxNodes = 256
	// maxRelays bounds it against a configuration that nobody should have.
	maxRelays = 9
	// again is when to ask a server that has lost the leader once more.
	again = time.Second
)

// Core is what the handler needs of the engine.
type Core interface {
	Read(ctx context.Context, level engine.Level, seen uint64) (*fsm.Root, error)
	Root() *fsm.Root
	Propose(ctx context.Context, identity string, req *engine.Request, cmd *commandv1.Command) (*commandv1.Result, error)
}

// Relay is a server that relays.
type Relay struct {
	// ID is what passes for it name, Address its main port.
	ID, Address string
}

// Config of a Service.
type Config struct {
	Core Core
	// Keys are those that tickets are made with at a moment.
	Keys func(now time.Time) ticket.Keys
	// Relays lists all servers, this one first.
	Relays func() ([]Relay, error)
	// HearsLeader says whether this server has lately heard of a leader.
	HearsLeader func() bool
}

// Service is the carriers service.
type Service struct {
	carriersvc.UnimplementedCarriersServer
	cfg Config
}

// New makes the service.
func New(cfg Config) *Service { return &Service{cfg: cfg} }

// GetRelayTickets issues tickets with which a node offers a service or a user reaches it.
func (s *Service) GetRelayTickets(ctx context.Context, req *carrierv1.GetRelayTicketsRequest) (*carrierv1.GetRelayTicketsResponse, error) {
	relays, err := s.relays()
	if err != nil {
		return nil, err
	}
	m := s.newMinter(authz.Caller(ctx), relays)
	if req.GetService() == carrierv1.Service_SERVICE_TUNNEL {
		return s.tunnelTickets(ctx, m, req)
	}
	return s.auditedTickets(ctx, m, req)
}

// tunnelTickets issues tickets for carriers. A client reaches only the nodes that
// serve its intercepts.
func (s *Service) tunnelTickets(ctx context.Context, m minter, req *carrierv1.GetRelayTicketsRequest) (*carrierv1.GetRelayTicketsResponse, error) {
	if m.caller.Role == pki.RoleNode {
		resp := m.mintTickets(ticket.Offer, []string{m.caller.Name}, enough(req, offerPasses, 1))
		resp.GrantKeys = m.keys.GrantKeys(m.caller.Name)
		return resp, nil
	}
	root, session, err := s.session(ctx, req.GetSessionId())
	if err != nil {
		return nil, err
	}
	nodes := nodesOf(root, session.GetId())
	resp := m.mintTickets(ticket.Reach, nodes, enough(req, reachPasses, len(nodes)))
	for _, node := range nodes {
		row, _ := root.Node(node)
		resp.Nodes = append(resp.Nodes, &carrierv1.Peer{
			Node: node, Identity: row.GetIdentity(), Address: row.GetCarrierAddress(), Grant: m.mintGrant(node, session),
		})
	}
	return resp, nil
}

// relays lists the servers for an answer, if this one may give any.
func (s *Service) relays() ([]Relay, error) {
	if !s.cfg.HearsLeader() {
		return nil, errs.New(codes.Unavailable, "NO_LEADER", "this server has heard of no leader for a while and may not know who serves what").
			WithHint("ask another server").WithRetry(again)
	}
	relays, err := s.cfg.Relays()
	return relays[:min(len(relays), maxRelays)], err
}

// enough is how many passes there are for each of some nodes.
func enough(req *carrierv1.GetRelayTicketsRequest, usual, nodes int) int {
	n := min(max(int(req.GetCount()), usual), morePasses)
	return max(min(n, mostPasses/max(nodes, 1)), min(usual, reachPasses))
}

// session returns the caller's session and the state that it was found in,
// which is not older than what the caller has seen. It is called unknown only
// after a linearizable look.
func (s *Service) session(ctx context.Context, id string) (*fsm.Root, *commandv1.SessionRow, error) {
	if id == "" {
		return nil, nil, errs.New(codes.InvalidArgument, "MISSING_FIELD", "session id must not be empty").
			WithHint("send the session that ArriveAsClient returned")
	}
	level, seen, err := engine.ReadOptions(ctx)
	if err != nil {
		return nil, nil, err
	}
	root := s.cfg.Core.Root()
	if level == engine.Linearizable || seen > root.Revision() {
		if root, err = s.cfg.Core.Read(ctx, level, seen); err != nil {
			return nil, nil, err
		}
	}
	row, ok := root.Session(id)
	if !ok {
		if root, err = s.cfg.Core.Read(ctx, engine.Linearizable, 0); err != nil {
			return nil, nil, err
		}
		row, ok = root.Session(id)
	}
	if !ok || row.GetKind() != commandv1.SessionKind_SESSION_KIND_CLIENT {
		return nil, nil, errs.New(codes.NotFound, "SESSION_NOT_FOUND", "session %q not found", id).
			WithHint("the session has expired or departed; arrive again")
	}
	if me := authz.Caller(ctx).String(); row.GetIdentity() != me {
		return nil, nil, errs.New(codes.PermissionDenied, "SESSION_NOT_YOURS", "session %q does not belong to %s", id, me)
	}
	return root, row, nil
}

// nodesOf lists the nodes with pods that a session intercepts, in order.
func nodesOf(root *fsm.Root, session string) []string {
	found := make(map[string]bool)
	var out []string
	for row := range root.InterceptsOf(session) {
		w, ok := root.Workload(row.GetSpec().GetNamespace(), row.GetSpec().GetAgent())
		if !ok {
			continue
		}
		for _, pod := range w.GetPods() {
			if node := pod.GetNode(); node != "" && !found[node] {
				found[node] = true
				out = append(out, node)
			}
		}
	}
	slices.Sort(out)
	return out[:min(len(out), maxNodes)]
}
