//go:build linux

package telepresence

import (
	"cmp"
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/actors"
	"trivet/cluster/auth/grants"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/presence"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	commandv1 "trivet/proto/trivet/command/v1"
	"trivet/tunnel/upstream"
)

// WatchDial streams a session's dial requests. An agent without a pod UID that
// calls it is marked as legacy and gets a shorter session timeout.
func (s *Service) WatchDial(info *manager.SessionInfo, stream grpc.ServerStreamingServer[manager.DialRequest]) error {
	ctx := stream.Context()
	row, err := s.session(ctx, info, 0)
	if err != nil {
		return err
	}
	if row.GetAgent().GetPodUid() == "" {
		if err := s.markLegacyAgent(ctx, row); err != nil {
			return err
		}
	}
	d := s.cfg.Registry.OpenDial(row.GetId())
	defer func() { d.Close(s.cfg.EndedByPeer()) }()
	if row.GetClient() != nil {
		// The session's own attachment does not tell this stream from a watch.
		detach := s.cfg.Registry.OpenOwner(actors.DialStreamID(row.GetId(), ""))
		defer detach(false)
	}
	// The header signals that the stream is registered.
	if err := stream.SendHeader(nil); err != nil {
		return err
	}
	return s.forwardDials(ctx, stream, d, row.GetId())
}

// forwardDials sends the requests that d receives until the session or the stream ends, or the server stops.
func (s *Service) forwardDials(
	ctx context.Context, stream grpc.ServerStreamingServer[manager.DialRequest], d *presence.Dialer, session string,
) error {
	cur := s.cfg.Core.WatchFrom(s.cfg.Core.Root())
	for {
		select {
		case <-d.Ready():
			if err := flushDials(stream, d); err != nil {
				return err
			}
		case <-cur.WaitFor("", fsm.ChangesSession(session)):
			if _, ok := cur.Next().Root.Session(session); !ok {
				return nil
			}
		case <-ctx.Done():
			return ctx.Err()
		case <-s.cfg.Stopping:
			// Stop accepting requests, then flush the requests already queued.
			d.Close(false)
			if err := flushDials(stream, d); err != nil {
				return err
			}
			return errStopping
		}
	}
}

// flushDials sends the requests that are queued in d.
func flushDials(stream grpc.ServerStreamingServer[manager.DialRequest], d *presence.Dialer) error {
	for _, req := range d.Take() {
		if err := stream.Send(req); err != nil {
			return err
		}
	}
	return nil
}

// Tunnel serves one end of a tunneled connection between a client and an agent or a
// cluster address.
func (s *Service) Tunnel(stream grpc.BidiStreamingServer[manager.TunnelMessage, manager.TunnelMessage]) error {
	ctx := stream.Context()
	info, err := upstream.ReadStreamInfo(stream)
	if err != nil {
		return err
	}
	if client, ok := upstream.RedirectAllowed(ctx); ok {
		if server, elsewhere := s.cfg.Core.Root().Server(s.cfg.Exchange.FindClient(info, client)); elsewhere {
			upstream.Redirect(stream, server.GetName())
			return nil
		}
	}
	if err := upstream.SendStreamOK(stream); err != nil {
		return err
	}
	row, err := s.session(ctx, &manager.SessionInfo{SessionId: info.SessionID}, 0)
	if err != nil {
		return err
	}
	if row.GetKind() == commandv1.SessionKind_SESSION_KIND_CLIENT {
		upstream.LetWindowGrow(ctx, row.GetIdentity())
		return s.clientTunnel(ctx, stream, info, row)
	}
	return s.agentTunnel(ctx, stream, info, row)
}

// serveInbound joins an agent's inbound connection to the intercepting client.
func (s *Service) serveInbound(
	ctx context.Context, stream managersvc.Manager_TunnelServer, info upstream.StreamInfo, row *commandv1.SessionRow, client string,
) error {
	target, err := s.cfg.Sessions.Lookup(ctx, client)
	if err != nil {
		return err
	}
	if target.GetKind() != commandv1.SessionKind_SESSION_KIND_CLIENT {
		return errs.New(codes.Canceled, "SESSION_NOT_FOUND", "session cancelled: client session %q not found", client)
	}
	intercepts, err := s.admitInbound(ctx, client, row.GetAgent())
	if err != nil {
		return err
	}
	// The connection may outlast the intercepts, but not the grant. One of them suffices.
	s.cfg.Access.Hold(ctx, func(ctx context.Context) (err error) {
		root := s.cfg.Core.Root()
		for _, row := range intercepts {
			// The owner may have logged in again. An ID can also be used again by another intercept.
			if current, ok := root.Intercept(row.GetId()); ok && current.GetCreateRevision() == row.GetCreateRevision() {
				row = withLogin(root, current)
			}
			err = s.cfg.Access.CheckIntercept(ctx, grants.Owner(row), row)
			if !grants.IsDenied(err) {
				break
			}
		}
		return err
	})
	upstream.LetWindowGrow(ctx, target.GetIdentity())
	return s.cfg.Exchange.Await(ctx, stream, info, client)
}

// admitInbound returns the intercepts of a client session that cover an agent's workload. If a
// linearizable read confirms that there are none, it returns an error.
func (s *Service) admitInbound(ctx context.Context, client string, agent *commandv1.AgentInfo) ([]*commandv1.InterceptRow, error) {
	if rows := findIntercepts(s.cfg.Core.Root(), client, agent); len(rows) > 0 {
		return rows, nil
	}
	root, err := s.cfg.Core.Read(ctx, engine.Linearizable, 0)
	if err != nil {
		return nil, err
	}
	if rows := findIntercepts(root, client, agent); len(rows) > 0 {
		return rows, nil
	}
	return nil, errs.Errorf(codes.PermissionDenied, "client session %q has no intercept on %s.%s",
		client, agent.GetName(), agent.GetNamespace())
}

func findIntercepts(root *fsm.Root, client string, agent *commandv1.AgentInfo) (rows []*commandv1.InterceptRow) {
	// An intercept precedes its additional ports, which may need fewer verbs and so must not count.
	families := make(map[string]bool)
	for row := range root.InterceptsOf(client) {
		family := cmp.Or(row.GetParent(), row.GetId())
		covers := row.GetSpec().GetWorkload() == agent.GetName() && row.GetSpec().GetNamespace() == agent.GetNamespace()
		if covers && !row.GetRevoked() && !families[family] {
			families[family] = true
			rows = append(rows, withLogin(root, row))
		}
	}
	return rows
}

// withLogin returns row with the login and the lease that authorize it, which for a child are
// its parent's.
func withLogin(root *fsm.Root, row *commandv1.InterceptRow) *commandv1.InterceptRow {
	if parent, ok := root.Intercept(row.GetParent()); ok {
		row = proto.CloneOf(row)
		row.User, row.CreatedAt, row.LeaseUntil = parent.GetUser(), parent.GetCreatedAt(), parent.GetLeaseUntil()
	}
	return row
}
