//go:build linux

package cluster

import (
	"context"

	"google.golang.org/grpc/codes"

	"trivet/internal/actor"
	"trivet/internal/errs"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/peer/v1/peersvc"
)

// An actorInspector reports the leader's supervision tree.
type actorInspector struct {
	// Name and System belong to the local server.
	Name   string
	System *actor.System
	// IsLeader reports whether the local server is the leader.
	IsLeader func() bool
	// OnLeader calls local on the leader, and remote on any other server.
	OnLeader func(local func() error, remote func(peersvc.PeerClient) error) error
}

// Actors returns the leader's tree, fetching it if this server is a follower.
func (i actorInspector) Actors(ctx context.Context) (*operatorv1.GetActorsResponse, error) {
	var resp *operatorv1.GetActorsResponse
	err := i.OnLeader(func() (err error) {
		resp, err = i.LocalActors()
		return err
	}, func(leader peersvc.PeerClient) (err error) {
		resp, err = leader.GetActors(ctx, new(operatorv1.GetActorsRequest))
		return err
	})
	return resp, err
}

// LocalActors returns this server's tree. It fails on a follower.
func (i actorInspector) LocalActors() (*operatorv1.GetActorsResponse, error) {
	if !i.IsLeader() {
		return nil, errs.New(codes.Unavailable, "NOT_LEADER", "server %s is not the leader", i.Name)
	}
	return &operatorv1.GetActorsResponse{Server: i.Name, Root: actor.EncodeSnapshot(i.System.Snapshot(actor.MaxChildren))}, nil
}
