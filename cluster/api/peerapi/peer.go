//go:build linux

// Package peerapi implements trivet.peer.v1.Peer, the internal service between
// servers. Its handlers never forward, so a request makes at most one hop.
package peerapi

import (
	"context"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/cluster/auth/roles"
	"trivet/cluster/consensus/deathwatch"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/consensus/integrity"
	"trivet/cluster/consensus/membership"
	"trivet/cluster/consensus/replica"
	"trivet/cluster/presence"
	"trivet/cluster/serverhealth"
	"trivet/cluster/upstream/telepresence/rendezvous"
	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
	"trivet/internal/runtime/selfprofile"
	"trivet/proto/telepresence/manager"
	operatorv1 "trivet/proto/trivet/operator/v1"
	peerv1 "trivet/proto/trivet/peer/v1"
	"trivet/proto/trivet/peer/v1/peersvc"
)

const (
	// maxCommands limits a forwarded batch to the capacity of one log entry.
	maxCommands = 256
	// maxAttachments keeps an update below the gRPC message limit.
	maxAttachments = 8192
)

// Config configures a Service.
type Config struct {
	Engine     *engine.Engine
	Registry   *presence.Registry
	Exchange   *rendezvous.Exchange
	DeathWatch *deathwatch.Watch
	// Info describes this server.
	Info func() *peerv1.ServerInfo
	// Hello records the calling server and builds the response.
	Hello func(caller *peerv1.ServerInfo) *peerv1.HelloResponse
	// HelloRevoked replaces Hello for a caller that is denied, or whose certificate is revoked.
	HelloRevoked func(caller *peerv1.ServerInfo) (*peerv1.HelloResponse, error)
	Monitor      *serverhealth.Monitor
	Raft         *replica.Replica
	Members      *membership.Admin
	States       integrity.Source
	// StageSealKey stores a seal key on this server.
	StageSealKey func(secret []byte) error
	// QueryAgent sends a DNS query to a locally attached agent.
	QueryAgent func(ctx context.Context, agent string, query *manager.DNSRequest) (*manager.DNSResponse, error)
	// Actors returns the local supervision tree. It fails on a follower.
	Actors func() (*operatorv1.GetActorsResponse, error)
	// Stopping is closed when the server begins to shut down.
	Stopping <-chan struct{}
	// Health describes the health of this server.
	Health func(*peerv1.HealthRequest) *peerv1.HealthResponse
	// WatchCommits is [engine.Engine.WatchCommits].
	WatchCommits func(context.Context, func(*peerv1.LogPosition))
	// Bundles returns the digests of the stored module bundles.
	Bundles func() ([]string, error)
}

// Service implements peersvc.PeerServer.
type Service struct {
	peersvc.UnimplementedPeerServer
	cfg Config
}

// New returns a Service.
func New(cfg Config) *Service { return &Service{cfg: cfg} }

// Hello exchanges server descriptions. The caller's name must match its
// certificate, because the initial Raft configuration is built from it.
func (s *Service) Hello(ctx context.Context, req *peerv1.HelloRequest) (*peerv1.HelloResponse, error) {
	if req.GetServer().GetId() == "" {
		return nil, errs.Errorf(codes.InvalidArgument, "server ID is required")
	}
	if self := roles.Caller(ctx).Name; req.GetServer().GetName() != self {
		return nil, errs.Errorf(codes.PermissionDenied, "certificate is for server %q, not %q", self, req.GetServer().GetName()).
			WithHint("set the server's name to the one in its certificate")
	}
	if roles.IsRevoked(ctx) {
		return s.cfg.HelloRevoked(req.GetServer())
	}
	return s.cfg.Hello(req.GetServer()), nil
}

// Health returns this server's contribution to a diagnosis.
func (s *Service) Health(_ context.Context, req *peerv1.HealthRequest) (*peerv1.HealthResponse, error) {
	return s.cfg.Health(req), nil
}

// Propose commits forwarded commands. It fails on a follower.
func (s *Service) Propose(ctx context.Context, req *peerv1.ProposeRequest) (*peerv1.ProposeResponse, error) {
	if n := len(req.GetCommands()); n == 0 || n > maxCommands {
		return nil, errs.Errorf(codes.InvalidArgument, "batch has %d commands; must be between 1 and %d", n, maxCommands)
	}
	res, err := s.cfg.Engine.ProposeLocal(ctx, req.GetCommands())
	if err != nil {
		return nil, err
	}
	return &peerv1.ProposeResponse{Results: res, Committed: s.cfg.Engine.Committed()}, nil
}

// ReadRevision returns the revision for a linearizable read. It fails on a
// follower.
func (s *Service) ReadRevision(ctx context.Context, _ *peerv1.ReadRevisionRequest) (*peerv1.ReadRevisionResponse, error) {
	rev, err := s.cfg.Engine.ReadRevisionLocal(ctx)
	if err != nil {
		return nil, err
	}
	return &peerv1.ReadRevisionResponse{Revision: rev, Committed: s.cfg.Engine.Committed()}, nil
}

// Touch applies forwarded keepalives. It fails on a follower.
func (s *Service) Touch(ctx context.Context, req *peerv1.TouchRequest) (*peerv1.TouchResponse, error) {
	unknown, err := s.cfg.Engine.TouchLocal(ctx, req.GetTouches())
	if err != nil {
		return nil, err
	}
	return &peerv1.TouchResponse{Unknown: unknown}, nil
}

// QueryAgent sends a DNS query to an agent attached to this server.
func (s *Service) QueryAgent(ctx context.Context, req *peerv1.QueryAgentRequest) (*peerv1.QueryAgentResponse, error) {
	resp, err := s.cfg.QueryAgent(ctx, req.GetAgentSessionId(), req.GetQuery())
	if err != nil || resp == nil {
		return new(peerv1.QueryAgentResponse), ctx.Err()
	}
	return &peerv1.QueryAgentResponse{Answered: true, Response: resp}, nil
}

// WatchAttachments streams this server's session attachments, and its notices of commits.
func (s *Service) WatchAttachments(_ *peerv1.WatchAttachmentsRequest, stream grpc.ServerStreamingServer[peerv1.AttachmentUpdate]) error {
	sub := s.cfg.Registry.Subscribe()
	defer sub.Close()
	var mu sync.Mutex // serializes Send
	send := func(u *peerv1.AttachmentUpdate) error {
		mu.Lock()
		defer mu.Unlock()
		return stream.Send(u)
	}
	self := s.cfg.Info()
	g, ctx := panics.WithContext(stream.Context())
	defer g.Stop()
	g.Go(func() {
		select {
		case <-s.cfg.Stopping:
			g.Cancel()
		case <-ctx.Done():
		}
	})
	g.Go(func() {
		s.cfg.WatchCommits(ctx, func(p *peerv1.LogPosition) {
			_ = send(&peerv1.AttachmentUpdate{ServerId: self.GetId(), Committed: p}) // a failure ends ctx
		})
	})
	full := true
	for {
		atts, err := sub.Next(ctx)
		if err != nil {
			return err
		}
		for first := true; first || len(atts) > 0; first = false {
			n := min(len(atts), maxAttachments)
			if err := send(newUpdate(self, full, atts[:n])); err != nil {
				return err
			}
			atts, full = atts[n:], false
		}
	}
}

func newUpdate(self *peerv1.ServerInfo, full bool, atts []presence.Attachment) *peerv1.AttachmentUpdate {
	u := &peerv1.AttachmentUpdate{ServerId: self.GetId(), BootId: self.GetBootId(), Reset_: full}
	for _, a := range atts {
		u.Attachments = append(u.Attachments, &peerv1.Attachment{
			SessionId: a.SessionID, DialStreams: int32(a.DialStreams), WatchStreams: int32(a.WatchStreams), EndedByPeer: a.EndedByPeer,
			Revision: a.Revision,
		})
	}
	return u
}

// Dial delivers a dial request to a session attached to this server.
func (s *Service) Dial(_ context.Context, offer *peerv1.DialOffer) (*peerv1.DialOfferResponse, error) {
	ok, err := s.cfg.Exchange.HandleOffer(offer)
	if err != nil {
		return nil, err
	}
	return &peerv1.DialOfferResponse{Delivered: ok}, nil
}

// Transfer moves leadership to another server. It fails on a follower.
func (s *Service) Transfer(_ context.Context, req *peerv1.TransferRequest) (*peerv1.TransferResponse, error) {
	return new(peerv1.TransferResponse), s.cfg.Members.Transfer(req.GetTo())
}

// Relay connects a tunnel end on the calling server to the end waiting on this one.
func (s *Service) Relay(stream grpc.BidiStreamingServer[manager.TunnelMessage, manager.TunnelMessage]) error {
	return s.cfg.Exchange.ServeRelay(stream)
}

// GetActors returns the supervision tree if this server is the leader.
func (s *Service) GetActors(_ context.Context, _ *operatorv1.GetActorsRequest) (*operatorv1.GetActorsResponse, error) {
	return s.cfg.Actors()
}

// ProfileProcess profiles this server.
func (*Service) ProfileProcess(
	ctx context.Context, req *operatorv1.ProfileProcessRequest,
) (*operatorv1.ProfileProcessResponse, error) {
	return selfprofile.Take(ctx, req)
}

// StageSealKey stores the seal key that a retirement is about to activate.
func (s *Service) StageSealKey(_ context.Context, req *peerv1.StageSealKeyRequest) (*peerv1.StageSealKeyResponse, error) {
	return new(peerv1.StageSealKeyResponse), s.cfg.StageSealKey(req.GetSecret())
}
