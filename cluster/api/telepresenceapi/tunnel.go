//go:build linux

package telepresenceapi

import (
	"cmp"
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/actors"
	"trivet/cluster/api/telepresenceapi/rendezvous"
	"trivet/cluster/auth/grants"
	"trivet/cluster/consensus/engine"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	commandv1 "trivet/proto/trivet/command/v1"
	"trivet/tunnel/compat"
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
	flush := func() error {
		for _, req := range d.Take() {
			if err := stream.Send(req); err != nil {
				return err
			}
		}
		return nil
	}
	cur := s.cfg.Core.WatchFrom(s.cfg.Core.Root())
	for {
		select {
		case <-d.Ready():
			if err := flush(); err != nil {
				return err
			}
		case <-cur.WaitFor(fsm.ChangesSession(row.GetId())):
			if _, ok := cur.Next().Root.Session(row.GetId()); !ok {
				return nil
			}
		case <-ctx.Done():
			return ctx.Err()
		case <-s.cfg.Stopping:
			// Stop accepting requests, then flush those already queued.
			d.Close(false)
			if err := flush(); err != nil {
				return err
			}
			return errStopping()
		}
	}
}

// Tunnel serves one end of a tunneled connection between a client and an agent or a
// cluster address.
func (s *Service) Tunnel(stream grpc.BidiStreamingServer[manager.TunnelMessage, manager.TunnelMessage]) error {
	ctx := stream.Context()
	info, err := compat.Accept(stream)
	if err != nil {
		return err
	}
	row, err := s.session(ctx, &manager.SessionInfo{SessionId: info.SessionID}, 0)
	if err != nil {
		return err
	}
	if row.GetKind() == commandv1.SessionKind_SESSION_KIND_CLIENT {
		return s.clientTunnel(ctx, stream, info, row)
	}
	return s.agentTunnel(ctx, stream, info, row)
}

// serveInbound joins an agent's inbound connection to the intercepting client.
func (s *Service) serveInbound(ctx context.Context, stream managersvc.Manager_TunnelServer, info compat.StreamInfo, row *commandv1.SessionRow, client string) error {
	target, err := s.cfg.Sessions.Lookup(ctx, client)
	if err != nil {
		return err
	}
	if target.GetKind() != commandv1.SessionKind_SESSION_KIND_CLIENT {
		return errs.New(codes.Canceled, "SESSION_NOT_FOUND", "session cancelled: client session %q not found", client)
	}
	grounds, err := s.admitInbound(ctx, client, row.GetAgent())
	if err != nil {
		return err
	}
	// The connection may outlast the intercept, but not the grant.
	s.cfg.Access.Hold(ctx, func(ctx context.Context) (err error) {
		for _, terms := range grounds.listTerms(s.cfg.Core.Root()) {
			if err = s.cfg.Access.CheckIntercept(ctx, grants.Owner(terms), terms); !grants.IsDenied(err) {
				break
			}
		}
		return err
	})
	return s.cfg.Exchange.Await(ctx, stream, info, client, rendezvous.ByAgent)
}

// admitInbound returns an error unless a client session intercepts the workload. It confirms
// that with a linearizable read.
func (s *Service) admitInbound(ctx context.Context, client string, workload *commandv1.AgentInfo) (inboundGrounds, error) {
	if g, ok := findGrounds(s.cfg.Core.Root(), client, workload); ok {
		return g, nil
	}
	root, err := s.cfg.Core.Read(ctx, engine.Linearizable, 0)
	if err != nil {
		return inboundGrounds{}, err
	}
	g, ok := findGrounds(root, client, workload)
	if !ok {
		return g, errs.Errorf(codes.PermissionDenied, "client session %q has no intercept on %s.%s", client, workload.GetName(), workload.GetNamespace())
	}
	return g, nil
}

// inboundGrounds are the intercepts for which an inbound tunnel was admitted. The tunnel lasts
// while any of them is allowed, which can be long after they have ended, so no rows are kept.
type inboundGrounds struct {
	// created has the create revision of one row of each intercept, because IDs can be used again.
	created map[string]uint64
	// terms are those of one intercept, for when all have ended.
	terms *commandv1.InterceptRow
}

// findGrounds returns the intercepts of a client session that cover a workload, if there are any.
func findGrounds(root *fsm.Root, client string, workload *commandv1.AgentInfo) (g inboundGrounds, ok bool) {
	g.created = make(map[string]uint64)
	families := make(map[string]bool)
	for row := range root.InterceptsOf(client) {
		family := cmp.Or(row.GetParent(), row.GetId())
		covers := row.GetSpec().GetWorkload() == workload.GetName() && row.GetSpec().GetNamespace() == workload.GetNamespace()
		if covers && !row.GetRevoked() && !families[family] {
			families[family] = true
			g.created[row.GetId()] = row.GetCreateRevision()
			g.terms = termsOf(root, row)
		}
	}
	return g, g.terms != nil
}

// listTerms returns the terms of the intercepts as of root. There is at least one.
func (g inboundGrounds) listTerms(root *fsm.Root) (terms []*commandv1.InterceptRow) {
	for id, revision := range g.created {
		if row, ok := root.Intercept(id); ok && row.GetCreateRevision() == revision {
			terms = append(terms, termsOf(root, row))
		}
	}
	return append(terms, g.terms)
}

// termsOf returns the fields on which the authorization of row depends. The login and the lease
// of a child are its parent's.
func termsOf(root *fsm.Root, row *commandv1.InterceptRow) *commandv1.InterceptRow {
	spec := row.GetSpec()
	if parent, ok := root.Intercept(row.GetParent()); ok {
		row = parent
	}
	return &commandv1.InterceptRow{
		Id: row.GetId(), SessionId: row.GetSessionId(), Identity: row.GetIdentity(), User: row.GetUser(), Compat: row.GetCompat(),
		Spec: spec, CreatedAt: row.GetCreatedAt(), LeaseUntil: row.GetLeaseUntil(),
	}
}
