package managerapi

import (
	"context"
	"net/netip"

	"google.golang.org/grpc/codes"

	"trivet/cluster/authz"
	"trivet/cluster/egress"
	"trivet/cluster/rendezvous"
	"trivet/internal/errs"
	"trivet/proto/telepresence/managersvc"
	commandv1 "trivet/proto/trivet/command/v1"
	"trivet/tunnel"
	"trivet/tunnel/compat"
)

// clientTunnel is a client's end of a tunnel: the answer to a request to dial, or
// a connection that the client makes into the cluster.
func (s *Service) clientTunnel(ctx context.Context, stream managersvc.Manager_TunnelServer, info compat.StreamInfo, row *commandv1.SessionRow) error {
	// A client never routes its own loopback address here, so that one is an
	// answer, wherever it was asked for.
	local := info.ConnID.Destination().Addr().IsLoopback()
	if local || s.cfg.Exchange.MayAnswer(row.GetId(), info.ConnID) {
		if joined, err := s.cfg.Exchange.Answer(ctx, stream, info); joined {
			return err
		}
	}
	way := s.route(ctx, row, info.ConnID.Destination())
	switch {
	case s.cfg.Exchange.WasAsked(row.GetId(), info.ConnID), local && !way.Allowed:
		return s.cfg.Exchange.Nobody(info)
	case !way.Allowed:
		return s.cfg.Outbound.Refuse(stream, notAllowed(info.ConnID.Destination()))
	case way.Agent != "":
		return s.cfg.Exchange.Await(ctx, stream, info, way.Agent, rendezvous.ByClient)
	}
	return s.cfg.Outbound.Serve(ctx, stream, compat.Server, info, tunnel.SystemDial)
}

func notAllowed(to netip.AddrPort) error {
	return errs.New(codes.PermissionDenied, "OUTBOUND_NOT_ALLOWED", "%s is not for clients to connect to", to).
		WithHint("clients reach pods and the subnets of the cluster's description; see docs/peers.md")
}

func (s *Service) route(ctx context.Context, row *commandv1.SessionRow, to netip.AddrPort) egress.Route {
	root := s.cfg.Core.Root()
	confined := authz.Confined(ctx)
	return s.pods.Choose(egress.Question{
		Root: root, Client: row, To: to, Network: s.network(root),
		Manages: func(ns string) bool { return confined == nil || confined.Allows(ns) },
		Dials:   func(session string) bool { return len(s.cfg.View.DialServers(session)) > 0 },
	})
}

// agentTunnel is an agent's end: the answer to a request to dial, or a visitor's
// connection for the client that its second message names.
func (s *Service) agentTunnel(ctx context.Context, stream managersvc.Manager_TunnelServer, info compat.StreamInfo, row *commandv1.SessionRow) error {
	if s.cfg.Exchange.WasAsked(row.GetId(), info.ConnID) {
		if joined, err := s.cfg.Exchange.Answer(ctx, stream, info); joined {
			return err
		}
		return s.cfg.Exchange.Nobody(info)
	}
	client, other, err := compat.ReadSecond(stream)
	if err != nil {
		if other == nil {
			return err
		}
		// It was asked through another server than the one that it answers on.
		if joined, err := s.cfg.Exchange.Answer(ctx, compat.Unread(stream, other), info); joined {
			return err
		}
		return s.cfg.Exchange.Nobody(info)
	}
	return s.visit(ctx, stream, info, row, client)
}
