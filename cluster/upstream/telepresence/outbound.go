//go:build linux

package telepresence

import (
	"context"
	"net"
	"net/netip"

	"google.golang.org/grpc/codes"

	"trivet/cluster/audit"
	"trivet/cluster/auth/grants"
	"trivet/cluster/egress"
	"trivet/cluster/sessions"
	"trivet/internal/errs"
	"trivet/proto/telepresence/managersvc"
	commandv1 "trivet/proto/trivet/command/v1"
	"trivet/tunnel"
	"trivet/tunnel/upstream"
)

// clientTunnel serves a client's tunnel, which either answers a dial request or
// opens an outbound connection.
func (s *Service) clientTunnel(
	ctx context.Context, stream managersvc.Manager_TunnelServer, info upstream.StreamInfo, row *commandv1.SessionRow,
) error {
	// Clients never route loopback addresses here, so such a tunnel answers a dial
	// request, possibly one from another server.
	local := info.ConnID.Destination().Addr().IsLoopback()
	if local || s.cfg.Exchange.MayAnswer(row.GetId(), info.ConnID) {
		if joined, err := s.cfg.Exchange.Answer(ctx, stream, info); joined {
			return err
		}
	}
	if s.cfg.Exchange.DialRequested(row.GetId(), info.ConnID) {
		return s.cfg.Exchange.RejectUnmatched(info)
	}
	sub, to := sessions.Subject(ctx, row), info.ConnID.Destination()
	route, err := s.route(ctx, sub, row, to, func(session string) bool { return len(s.cfg.View.DialServers(session)) > 0 })
	mountAgent := s.findMountAgent(to, route)
	if local && err != nil {
		return s.cfg.Exchange.RejectUnmatched(info)
	}
	if mountAgent != nil {
		return s.mountTunnel(ctx, stream, info, sub, mountAgent)
	}
	s.auditOutbound(sub, to, route, err)
	if err != nil {
		return upstream.Refuse(stream, err)
	}
	s.cfg.Access.Hold(ctx, func(ctx context.Context) error { return s.recheckRoute(ctx, sub, route, to) })
	if route.Agent != "" {
		return s.cfg.Exchange.Await(ctx, stream, info, route.Agent)
	}
	return s.cfg.Outbound.Serve(ctx, stream, upstream.Server, info, dialOutbound)
}

// recheckRoute returns an error if sub may no longer keep a connection that took route. Only a definite denial
// of the verb counts.
func (s *Service) recheckRoute(ctx context.Context, sub grants.Subject, route egress.Route, to netip.AddrPort) error {
	if !s.pods.IsOpen(s.Network(), route, to) {
		return notAllowed(to)
	}
	for _, w := range route.Workloads() {
		if err := s.checkConnect(ctx, sub, w); grants.IsDenied(err) {
			return err
		}
	}
	return nil
}

// socketBufferBytes is the kernel's buffer for each direction of an outbound connection, which
// would otherwise grow to several MiB behind a slow reader. It allows 1 Gbit/s at a round trip of 1 ms.
const socketBufferBytes = 128 << 10

// dialOutbound is a [tunnel.DialFunc] for connections with fixed buffers.
func dialOutbound(ctx context.Context, network, address string) (net.Conn, error) {
	conn, err := tunnel.SystemDial(ctx, network, address)
	if tcp, ok := conn.(*net.TCPConn); ok {
		// These fail only for a closed socket.
		_ = tcp.SetReadBuffer(socketBufferBytes)
		_ = tcp.SetWriteBuffer(socketBufferBytes)
	}
	return conn, err
}

const reasonNotAllowed = "OUTBOUND_NOT_ALLOWED"

// notAllowed is the same for a foreign pod and an unused address.
func notAllowed(to netip.AddrPort) error {
	return errs.New(codes.PermissionDenied, reasonNotAllowed, "outbound connections to %s are not allowed", to).
		WithHint("a pod or Service requires the permission connect in its namespace, " +
			"and any other address requires it in all or an entry in podEgress; see docs/guides/upstream.md")
}

// asNetworkUser returns the subject that decides which destinations and names sub gets. RBAC
// decides for a Kubernetes user, as with trivet's own client: the namespaces of the plaintext
// listener limit only which pods it may use.
func asNetworkUser(sub grants.Subject) grants.Subject {
	if sub.User != "" {
		sub.Upstream = false
	}
	return sub
}

func (s *Service) checkConnect(ctx context.Context, sub grants.Subject, w egress.Workload) error {
	return s.cfg.Access.Check(ctx, asNetworkUser(sub), grants.Request{Namespace: w.Namespace, Workload: w.Name, Verb: grants.Connect})
}

// route authorizes a client's connection and chooses among the agents for which dials is true.
func (s *Service) route(
	ctx context.Context, sub grants.Subject, client *commandv1.SessionRow, to netip.AddrPort, dials func(session string) bool,
) (egress.Route, error) {
	root := s.cfg.Core.Root()
	var failure error
	route := s.pods.Choose(egress.Request{
		Root: root, Client: client, To: to, Network: s.network(root), Dials: dials,
		Allows: func(w egress.Workload) bool {
			if failure != nil {
				return false
			}
			err := s.checkConnect(ctx, sub, w)
			if !grants.IsDenied(err) {
				failure = err
			}
			return err == nil
		},
	})
	switch {
	case failure != nil:
		return route, failure
	case !route.Allowed:
		return route, notAllowed(to)
	case route.IsExternal() && to != s.cfg.APIServer:
		// Only a current catalog can tell that an address has no owner.
		return route, s.cfg.Catalog.Ready(ctx)
	}
	return route, nil
}

// auditOutbound records the outcome of route.
func (s *Service) auditOutbound(sub grants.Subject, to netip.AddrPort, route egress.Route, err error) {
	record := audit.Event{Action: "workload.connect", Subject: to.Addr().String(), Detail: "to " + to.String()}
	switch {
	case grants.IsDenied(err):
		record.Outcome, record.Reason = audit.Denied, errs.Reason(err)
	case err != nil:
		return
	case route.To.Namespace != "":
		record.Subject = route.To.String()
	}
	if route.Agent != "" {
		record.Detail += " from " + route.From.String()
	}
	s.cfg.Access.Audit(sub, record)
}

// agentTunnel serves an agent's tunnel, which either answers a dial request or
// carries an inbound connection to the client named in its second message.
func (s *Service) agentTunnel(
	ctx context.Context, stream managersvc.Manager_TunnelServer, info upstream.StreamInfo, row *commandv1.SessionRow,
) error {
	if s.cfg.Exchange.DialRequested(row.GetId(), info.ConnID) {
		if joined, err := s.cfg.Exchange.Answer(ctx, stream, info); joined {
			return err
		}
		return s.cfg.Exchange.RejectUnmatched(info)
	}
	client, other, err := upstream.ReadSession(stream)
	if err != nil {
		if other == nil {
			return err
		}
		// The dial request went through another server.
		if joined, err := s.cfg.Exchange.Answer(ctx, upstream.Unread(stream, other), info); joined {
			return err
		}
		return s.cfg.Exchange.RejectUnmatched(info)
	}
	return s.serveInbound(ctx, stream, info, row, client)
}
