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

// clientTunnel serves a client's tunnel, which either answers a dial request or
// opens an outbound connection.
func (s *Service) clientTunnel(ctx context.Context, stream managersvc.Manager_TunnelServer, info compat.StreamInfo, row *commandv1.SessionRow) error {
	// Clients never route loopback addresses here, so such a tunnel answers a dial
	// request, possibly one from another server.
	local := info.ConnID.Destination().Addr().IsLoopback()
	if local || s.cfg.Exchange.MayAnswer(row.GetId(), info.ConnID) {
		if joined, err := s.cfg.Exchange.Answer(ctx, stream, info); joined {
			return err
		}
	}
	route := s.route(ctx, row, info.ConnID.Destination())
	switch {
	case s.cfg.Exchange.DialRequested(row.GetId(), info.ConnID), local && !route.Allowed:
		return s.cfg.Exchange.RejectUnmatched(info)
	case !route.Allowed:
		return s.cfg.Outbound.Refuse(stream, notAllowed(info.ConnID.Destination()))
	case route.Agent != "":
		return s.cfg.Exchange.Await(ctx, stream, info, route.Agent, rendezvous.ByClient)
	}
	return s.cfg.Outbound.Serve(ctx, stream, compat.Server, info, tunnel.SystemDial)
}

func notAllowed(to netip.AddrPort) error {
	return errs.New(codes.PermissionDenied, "OUTBOUND_NOT_ALLOWED", "outbound connections to %s are not allowed", to).
		WithHint("clients may connect only to pods and configured cluster subnets; see docs/peers.md")
}

func (s *Service) route(ctx context.Context, row *commandv1.SessionRow, to netip.AddrPort) egress.Route {
	root := s.cfg.Core.Root()
	confined := authz.Confined(ctx)
	return s.pods.Choose(egress.Request{
		Root: root, Client: row, To: to, Network: s.network(root),
		Manages: func(ns string) bool { return confined == nil || confined.Allows(ns) },
		Dials:   func(session string) bool { return len(s.cfg.View.DialServers(session)) > 0 },
	})
}

// agentTunnel serves an agent's tunnel, which either answers a dial request or
// carries an inbound connection to the client named in its second message.
func (s *Service) agentTunnel(ctx context.Context, stream managersvc.Manager_TunnelServer, info compat.StreamInfo, row *commandv1.SessionRow) error {
	if s.cfg.Exchange.DialRequested(row.GetId(), info.ConnID) {
		if joined, err := s.cfg.Exchange.Answer(ctx, stream, info); joined {
			return err
		}
		return s.cfg.Exchange.RejectUnmatched(info)
	}
	client, other, err := compat.ReadSecond(stream)
	if err != nil {
		if other == nil {
			return err
		}
		// The dial request went through another server.
		if joined, err := s.cfg.Exchange.Answer(ctx, compat.Unread(stream, other), info); joined {
			return err
		}
		return s.cfg.Exchange.RejectUnmatched(info)
	}
	return s.serveInbound(ctx, stream, info, row, client)
}
