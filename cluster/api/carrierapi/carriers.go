//go:build linux

package carrierapi

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/cluster/audit"
	"trivet/cluster/auth/grants"
	"trivet/cluster/auth/roles"
	"trivet/cluster/catalog"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/egress"
	"trivet/cluster/relay"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/ticket"
	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// maxRelays bounds the response size in an unusually large cluster.
	maxRelays = 9
	// noLeaderRetry is the retry delay that a leaderless server suggests.
	noLeaderRetry = time.Second
)

// Core is the subset of the engine that the service uses.
type Core interface {
	Read(ctx context.Context, level engine.Level, seen uint64) (*fsm.Root, error)
	Root() *fsm.Root
	Staleness() time.Duration
	WatchFrom(root *fsm.Root) *fsm.Cursor
	Propose(ctx context.Context, identity string, req *engine.Request, cmd *commandv1.Command) (*commandv1.Result, error)
}

// A Relay is a server that relays connections.
type Relay struct {
	// ID is the server ID, and Address the host:port of its main listener.
	ID, Address string
}

// Config configures a [Service].
type Config struct {
	Core    Core
	Catalog catalog.Catalog
	Access  *grants.Authorizer
	// Network returns the network configuration.
	Network func() egress.Network
	// Keys returns the ticket keys in effect at now.
	Keys func(now time.Time) ticket.Keys
	// Relays returns all servers, starting with this one.
	Relays func() ([]Relay, error)
	// Self is this server's ID, and OpenOffer that method of its relay.
	Self      string
	OpenOffer func(name string) *relay.Offer
	// RecheckClient decides the access of an upstream client; see package telepresence.
	RecheckClient func(context.Context, *carrierv1.Access) error
	// HasLeader reports whether this server has had recent contact with a leader.
	HasLeader func() bool
	// UseLastState reports whether this server has no leader to wait for.
	UseLastState func() bool
	// NodeConnected reports whether any server holds a node's control stream.
	NodeConnected func(node string) bool
	// Stopping is closed when the server begins to shut down.
	Stopping <-chan struct{}
	Audit    *audit.Log
}

// Service implements trivet.carrier.v1.Carriers.
type Service struct {
	carriersvc.UnimplementedCarriersServer
	cfg  Config
	pods *egress.Pods
}

// New returns a Service.
func New(cfg Config) *Service {
	authority, _ := cfg.Catalog.(catalog.Authority)
	return &Service{cfg: cfg, pods: egress.NewPods(cfg.Core, authority)}
}

// GetRelayTickets issues tickets with which a node offers a service or a user reaches it.
func (s *Service) GetRelayTickets(ctx context.Context, req *carrierv1.GetRelayTicketsRequest) (*carrierv1.GetRelayTicketsResponse, error) {
	// Like Diagnose, the inspector is needed most when a server is broken, and shows only trivet's own processes.
	if err := s.checkState(); err != nil && req.GetService() != carrierv1.Service_SERVICE_INSPECT {
		return nil, err
	}
	relays, err := s.listRelays()
	if err != nil {
		return nil, err
	}
	m := s.newMinter(roles.Caller(ctx), relays)
	if req.GetService() == carrierv1.Service_SERVICE_TUNNEL {
		return s.tunnelTickets(ctx, m, req)
	}
	if err := s.cfg.Access.CheckRole(ctx, grants.Caller(ctx)); err != nil {
		return nil, err
	}
	return s.auditedTickets(ctx, m, req)
}

// tunnelTickets issues the tickets with which a node accepts carriers, or a user reaches a
// node of a workload.
func (s *Service) tunnelTickets(
	ctx context.Context, m minter, req *carrierv1.GetRelayTicketsRequest,
) (*carrierv1.GetRelayTicketsResponse, error) {
	if m.caller.Role == pki.RoleNode {
		resp := m.newOffer()
		resp.GrantKeys = m.keys.GrantKeys(m.caller.Name)
		return resp, nil
	}
	if req.GetWorkload() == nil {
		return nil, errs.Errorf(codes.InvalidArgument, "workload must not be empty")
	}
	return s.workloadTickets(ctx, m, req)
}

// SessionTickets issues the tickets with which the caller, who must own session, reaches
// nodes. session may be nil. It fails with Unavailable while the server is catching up.
func (s *Service) SessionTickets(
	ctx context.Context, session *commandv1.SessionRow, nodes []string,
) (*carrierv1.GetRelayTicketsResponse, error) {
	if err := s.checkState(); err != nil {
		return nil, err
	}
	relays, err := s.listRelays()
	if err != nil {
		return nil, err
	}
	return s.newMinter(roles.Caller(ctx), relays).mintTunnelTickets(s.cfg.Core.Root(), nodes, session), nil
}

// mintTunnelTickets returns a client's tickets and grants for nodes. session may be nil.
func (m minter) mintTunnelTickets(root *fsm.Root, nodes []string, session *commandv1.SessionRow) *carrierv1.GetRelayTicketsResponse {
	resp := m.newResponse()
	for _, node := range nodes {
		row, _ := root.Node(node)
		resp.Nodes = append(resp.Nodes, &carrierv1.Peer{
			Node: node, Identity: row.GetIdentity(), Address: row.GetCarrierAddress(),
			Grant: m.mintGrant(node, session), Ticket: m.mintTicket(ticket.Reach, node),
		})
	}
	return resp
}

// checkLeader returns an error if this server's state may predate a partition.
func (s *Service) checkLeader() error {
	if !s.cfg.HasLeader() {
		return errs.New(codes.Unavailable, "NO_LEADER", "the server does not follow a leader, so its state may be out of date").
			WithHint("a majority of the servers must be up and connected; see `trivet doctor`").WithRetry(noLeaderRetry)
	}
	return nil
}

// checkState returns an error if the local state is not current, and a better one can be expected soon.
func (s *Service) checkState() error {
	if err := s.checkLeader(); err != nil && !s.cfg.UseLastState() {
		return err
	}
	return nil
}

// readLatest returns a state with all committed changes, or the last one if there is no leader to ask.
func (s *Service) readLatest(ctx context.Context) (*fsm.Root, error) {
	if s.cfg.UseLastState() {
		return s.cfg.Core.Read(ctx, engine.Stale, 0)
	}
	return s.cfg.Core.Read(ctx, engine.Linearizable, 0)
}

// listRelays returns the relays to issue tickets for.
func (s *Service) listRelays() ([]Relay, error) {
	relays, err := s.cfg.Relays()
	return relays[:min(len(relays), maxRelays)], err
}

// ToProblem converts an error that does not fail its RPC.
func ToProblem(e *errs.Error) *carrierv1.Problem {
	return &carrierv1.Problem{Code: uint32(e.Code), Reason: e.Reason, Message: e.Message, Hint: e.Hint}
}
