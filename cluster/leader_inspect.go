//go:build linux

package cluster

import (
	"context"
	"slices"

	"google.golang.org/grpc/codes"

	"trivet/cluster/serverhealth"
	"trivet/internal/actor"
	"trivet/internal/errs"
	"trivet/internal/health"
	"trivet/internal/rpc/recovery"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/peer/v1/peersvc"
)

// fetchActors returns the leader's supervision tree, fetching it if this server is a follower.
func (s *Server) fetchActors(ctx context.Context) (*operatorv1.GetActorsResponse, error) {
	var resp *operatorv1.GetActorsResponse
	err := s.dir.TryLeader(func() (err error) {
		resp, err = s.describeActors()
		return err
	}, func(leader peersvc.PeerClient) (err error) {
		resp, err = leader.GetActors(ctx, new(operatorv1.GetActorsRequest))
		return err
	})
	return resp, err
}

// describeActors returns this server's tree. It fails on a follower.
func (s *Server) describeActors() (*operatorv1.GetActorsResponse, error) {
	if !s.IsLeader() {
		return nil, errs.New(codes.Unavailable, "NOT_LEADER", "server %s is not the leader", s.cfg.Name)
	}
	return &operatorv1.GetActorsResponse{Server: s.cfg.Name, Root: actor.EncodeSnapshot(s.leader.system.Snapshot(actor.MaxChildren))}, nil
}

// checkSupervision reports the actors that keep failing or have recently hit a bug, also in earlier
// terms. The server stays ready, because the others run the same code, unless it is hung.
func (s *Server) checkSupervision() health.Check {
	if d := s.monitor.Decide(); d.State == health.Hung {
		return health.Check{
			Name: health.Supervision, Level: health.Critical, Message: "the server is hung: " + d.Reason,
			Hint: "unless another finding explains it, this is a bug in trivet; if server " + s.cfg.Name +
				" does not recover within a minute, save its log and restart it",
		}
	}
	c := health.Check{Name: health.Supervision, Level: health.OK, Message: "no recent internal error"}
	if hung := recovery.DescribeHung(); hung != "" {
		c.Level, c.Message = health.Critical, hung
		c.Hint = "this is a bug in trivet; save the stacks with " +
			"`trivet admin server pprof " + s.cfg.Name + " stacks.pprof`, and restart the server"
		return c
	}
	problems := slices.Concat(s.leader.system.Problems(), actor.PanicProblems(), s.describeHang())
	if len(problems) == 0 {
		return c
	}
	c = serverhealth.Merge(problems)
	c.Hint = "this is a bug in trivet, which recovers by itself; the stack is in the log of server " + s.cfg.Name
	return c
}
