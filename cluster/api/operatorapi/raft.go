//go:build linux

package operatorapi

import (
	"context"

	"google.golang.org/grpc/codes"

	"trivet/cluster/audit"
	"trivet/cluster/auth/roles"
	"trivet/cluster/consensus/engine"
	"trivet/fsm"
	"trivet/internal/errs"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// Digest returns the digest of the local state. If the metadata has a revision, it
// first waits for that revision.
func (s *Service) Digest(ctx context.Context, _ *operatorv1.DigestRequest) (*operatorv1.DigestResponse, error) {
	level, seen, err := engine.ReadOptions(ctx)
	if err != nil {
		return nil, err
	}
	// The digest names its revision, so it is true of any state.
	root := s.cfg.Core.Root()
	if level == engine.Linearizable || (level == engine.Default && seen > 0) {
		if root, err = s.cfg.Core.Read(ctx, level, seen); err != nil {
			return nil, err
		}
	}
	sum := root.Digest()
	return &operatorv1.DigestResponse{Server: s.cfg.Name, Revision: root.Revision(), Schema: fsm.SchemaVersion, Digest: sum[:]}, nil
}

// TransferLeadership moves leadership to another server.
func (s *Service) TransferLeadership(
	ctx context.Context, req *operatorv1.TransferLeadershipRequest,
) (*operatorv1.TransferLeadershipResponse, error) {
	from, leader, err := s.cfg.Members.TransferLeadership(ctx, req.GetTo())
	if err != nil {
		return nil, err
	}
	return &operatorv1.TransferLeadershipResponse{From: from, Leader: leader}, nil
}

// AddPeer adds a server to the Raft configuration.
func (s *Service) AddPeer(ctx context.Context, req *operatorv1.AddPeerRequest) (*operatorv1.AddPeerResponse, error) {
	p, err := s.cfg.Members.AddPeer(ctx, req)
	if err != nil {
		return nil, err
	}
	s.recordAudit(ctx, "server.add", p.GetName(), p.GetId())
	return &operatorv1.AddPeerResponse{Peer: p}, nil
}

// RemovePeer removes a server from the Raft configuration.
func (s *Service) RemovePeer(ctx context.Context, req *operatorv1.RemovePeerRequest) (*operatorv1.RemovePeerResponse, error) {
	if req.GetId() == "" {
		return nil, errs.Errorf(codes.InvalidArgument, "id must not be empty")
	}
	p, err := s.cfg.Members.RemovePeer(ctx, req.GetId(), req.GetForce())
	if err != nil {
		return nil, err
	}
	s.recordAudit(ctx, "server.leave", p.GetName(), p.GetId())
	return &operatorv1.RemovePeerResponse{Peer: p}, nil
}

// recordAudit audits an action that is not itself a command.
func (s *Service) recordAudit(ctx context.Context, action, subject, detail string) {
	s.cfg.Audit.Write(audit.Event{Identity: roles.Caller(ctx).String(), Action: action, Subject: subject, Detail: detail})
}
