//go:build linux

// This file keeps users out while the state may lack a denial or a policy that was acknowledged.

package cluster

import (
	"context"
	"os"
	"path/filepath"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/cluster/kubernetes/bootstrap"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/timing/tick"
)

// forkInterval is how often the leader looks for a server that has kept lost denials.
const forkInterval = time.Second

// servedFile, in a server's credentials directory, shows that the CA has had a cluster.
const servedFile = "served"

// wireRepair starts what brings lost denials back.
func (s *Server) wireRepair() {
	s.tasks = append(s.tasks, s.reinstateFromForks, s.markServed)
	if in := s.cfg.installation(); in != nil {
		s.denials = &bootstrap.Denials{Installation: in, Root: s.machine.Root, IsLeader: s.replica.IsLeader, Reinstate: s.authority.Reinstate}
		s.tasks = append(s.tasks, s.denials.Run)
		s.health.Add(s.denials.Check)
	}
}

func (s *Server) hasServed() bool {
	_, err := os.Stat(filepath.Join(s.cfg.Source.Dir(), servedFile))
	return s.cfg.Source.Dir() != "" && err == nil
}

// markServed creates servedFile once the cluster has formed.
func (s *Server) markServed(ctx context.Context) {
	if dir := s.cfg.Source.Dir(); dir != "" && s.replica.WaitRevision(ctx, 1) == nil {
		// The directory may be read-only. Users with certificates from `ca init` then reach new servers, but have no grant there.
		_ = os.WriteFile(filepath.Join(dir, servedFile), nil, 0o600)
	}
}

// reinstateFromForks repeats the denials that only a halted server has, until ctx is done. They then
// stay in force even if an operator gives up that server's other writes.
func (s *Server) reinstateFromForks(ctx context.Context) {
	for tick.Wait(ctx, forkInterval) == nil {
		for _, peer := range s.dir.ListForked() {
			if !s.replica.IsLeader() {
				break
			}
			if _, err := s.authority.Reinstate(ctx, peer.GetDenials()); err != nil {
				s.log.Warn("failed to repeat lost denials; retrying", "server", peer.GetName(), "err", err)
			}
		}
	}
}

// admitUser returns an error if a user must wait for a repair.
func (s *Server) admitUser(user pki.ID) error {
	if user.Role != pki.RoleOperator && (s.replica.Halted().IsFork() || len(s.dir.ListForked()) > 0) {
		return errs.Errorf(codes.Unavailable, "the cluster has lost acknowledged writes, and admits only operators until it is repaired").
			WithHint("an operator must run `trivet doctor`")
	}
	if s.denials != nil {
		return s.denials.Admit(user)
	}
	return nil
}

// checkRecovered returns an error from a recovery until it has revoked the users' certificates.
func (s *Server) checkRecovered() error {
	if _, pending := s.replica.PendingRepair(); pending {
		return errs.Errorf(codes.Unavailable, "this server is completing a recovery").WithHint("start all the servers that it names")
	}
	return nil
}

// issueLogin is [identity.Authority.IssueLogin] for the users that admitUser lets in.
func (s *Server) issueLogin(ctx context.Context, t pki.Template, csr []byte) ([]byte, error) {
	if s.denials != nil {
		if err := s.denials.Load(ctx); err != nil {
			return nil, err
		}
	}
	if err := s.admitUser(t.ID); err != nil {
		return nil, err
	}
	return s.authority.IssueLogin(t, csr)
}
