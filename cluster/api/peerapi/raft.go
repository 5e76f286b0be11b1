//go:build linux

package peerapi

import (
	"context"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/cluster/consensus/deathwatch"
	"trivet/internal/errs"
	"trivet/internal/rpc/chunks"
	peerv1 "trivet/proto/trivet/peer/v1"
)

// ConfirmTerm returns the local term. It bypasses Raft's main loop, so a slow disk
// does not delay reads.
func (s *Service) ConfirmTerm(_ context.Context, req *peerv1.ConfirmTermRequest) (*peerv1.ConfirmTermResponse, error) {
	resp := &peerv1.ConfirmTermResponse{Term: s.cfg.Raft.Term(), Id: s.cfg.Raft.ID()}
	if req.GetWithFacts() {
		resp.Facts = s.cfg.Monitor.View().Encode()
	}
	return resp, nil
}

// Evidence exchanges observations of a leader exit.
func (s *Service) Evidence(ctx context.Context, e *peerv1.EvidenceRequest) (*peerv1.EvidenceResponse, error) {
	local := s.cfg.DeathWatch.HandleEvidence(ctx, deathwatch.Evidence{
		From: e.GetId(), Leader: e.GetLeader(), Term: e.GetTerm(), Seen: true, LastTerm: e.GetLastTerm(), LastIndex: e.GetLastIndex(),
	})
	return &peerv1.EvidenceResponse{
		Id: local.From, Seen: local.Seen, LastTerm: local.LastTerm, LastIndex: local.LastIndex, Term: local.Newest,
	}, nil
}

// Join adds a server to the configuration. It fails on a follower.
func (s *Service) Join(ctx context.Context, req *peerv1.JoinRequest) (*peerv1.JoinResponse, error) {
	if req.GetServer().GetId() == "" || req.GetServer().GetAddress() == "" || req.GetServer().GetName() == "" {
		return nil, errs.Errorf(codes.InvalidArgument, "server ID, name and address are required")
	}
	conf, err := s.cfg.Members.Join(ctx, req.GetServer(), req.GetReplaces())
	if err != nil {
		return nil, err
	}
	return &peerv1.JoinResponse{Configuration: conf}, nil
}

// Remove removes a server from the configuration. It fails on a follower.
func (s *Service) Remove(ctx context.Context, req *peerv1.RemoveRequest) (*peerv1.RemoveResponse, error) {
	return new(peerv1.RemoveResponse), s.cfg.Members.Remove(ctx, req.GetId(), req.GetForce())
}

// Digests returns the local digests at or after a revision.
func (s *Service) Digests(_ context.Context, req *peerv1.DigestsRequest) (*peerv1.DigestsResponse, error) {
	return s.cfg.States.Digests(req.GetFromRevision()), nil
}

// stateChunkBytes is small, because the receiver takes a long wait for one chunk for silence.
const stateChunkBytes = 16 << 10

// FetchState streams a snapshot of the state machine.
func (s *Service) FetchState(req *peerv1.FetchStateRequest, stream grpc.ServerStreamingServer[peerv1.StateChunk]) error {
	snap, err := s.cfg.States.State(stream.Context(), req.GetMinRevision())
	if err != nil {
		return err
	}
	_, err = snap.WriteTo(chunks.Writer(func(p []byte) error {
		for data := range slices.Chunk(p, stateChunkBytes) {
			if err := stream.Send(&peerv1.StateChunk{Data: data}); err != nil {
				return err
			}
		}
		return nil
	}))
	return err
}
