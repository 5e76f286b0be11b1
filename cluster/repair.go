//go:build linux

// This file keeps users out while the state may lack a denial or a policy that was acknowledged.

package cluster

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/cluster/auth/identity"
	"trivet/cluster/auth/roles"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/kubernetes/bootstrap"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/health"
	"trivet/internal/timing/tick"
	"trivet/proto/trivet/carrier/v1/carriersvc"
	commandv1 "trivet/proto/trivet/command/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	peerv1 "trivet/proto/trivet/peer/v1"
)

// forkInterval is how often the leader looks for a server that has kept lost denials.
const forkInterval = time.Second

// servedFile, in a server's credentials directory, shows that the CA has had a cluster.
const servedFile = "served"

// foundingHint is for an operator of servers that have taken the place of others.
const foundingHint = "run `trivet admin snapshot restore FILE --force`; to start empty instead, " +
	"create an operator with a new name with `trivet admin ca init`, and write a policy as that one"

// wireRepair starts what brings lost denials back.
func (s *Server) wireRepair() {
	s.tasks = append(s.tasks, s.recordForks, s.markServed)
	s.health.Add(s.checkLostWrites)
	if in := s.cfg.installation(); in != nil {
		s.denials = &bootstrap.Denials{
			Installation: in, Root: s.machine.Root, IsLeader: s.replica.IsLeader, Reinstate: s.authority.Reinstate,
		}
		s.tasks = append(s.tasks, s.denials.Run)
		s.health.Add(s.denials.Check)
	} else {
		s.health.Add(s.checkFounding)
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

// checkLostWrites warns of writes that only a removed server has.
func (s *Server) checkLostWrites() health.Check {
	c := health.Check{Name: "writes", Level: health.OK, Message: "no removed server has reported lost writes"}
	for _, peer := range s.dir.ListForked() {
		if s.dir.Address(peer.GetId()) == "" {
			c.Level, c.Message = health.Warning, peer.GetName()+" was removed with acknowledged writes that the cluster lacks"
			c.Hint = "its denials of users and nodes were repeated; check your policies and settings"
		}
	}
	return c
}

// checkFounding warns while new servers have taken the place of others, and have no policy yet.
func (s *Server) checkFounding() health.Check {
	c, root := health.Check{Name: "denials", Level: health.OK, Message: "no earlier state is known to be missing"}, s.machine.Root()
	d := root.Meta().GetDistrust()
	hadCluster := !d.GetSparesOffline() || d.GetOperatorCutoff() != 0
	if d.GetFounding() && hadCluster && root.Len(fsm.TablePolicies) == 0 {
		c.Level, c.Message = health.Warning, "the servers are new, and lack the policies and denials of the earlier ones"
		c.Hint = foundingHint
	}
	return c
}

// recordForks stores what halted servers report about lost writes, until ctx is done. Users then stay out while
// such a server is down, and its denials stay in force even if an operator gives up its other writes.
func (s *Server) recordForks(ctx context.Context) {
	for tick.Wait(ctx, forkInterval) == nil {
		for _, peer := range s.dir.ListForked() {
			if err := s.recordFork(ctx, peer); err != nil {
				s.log.Warn("failed to record lost writes; retrying", "server", peer.GetName(), "err", err)
			}
		}
	}
}

func (s *Server) recordFork(ctx context.Context, peer *peerv1.ServerInfo) error {
	if !s.replica.IsLeader() {
		return nil
	}
	// A member may have the name of a server that the other history has denied.
	denials := slices.DeleteFunc(slices.Clone(peer.GetDenials()), func(row *commandv1.IdentityRow) bool {
		role, _ := fsm.RoleOf(row.GetUri())
		return pki.Role(role) == pki.RoleServer
	})
	root, err := s.authority.Reinstate(ctx, denials)
	if err != nil {
		return err
	}
	if row, _ := root.Server(peer.GetId()); row.GetForked() || s.dir.Address(peer.GetId()) == "" {
		return nil
	}
	_, err = s.engine.Propose(ctx, s.local.Identity.String(), nil, &commandv1.Command{Op: &commandv1.Command_PutServer{
		PutServer: &commandv1.PutServer{Server: &commandv1.ServerRow{
			Id: peer.GetId(), Name: peer.GetName(), Address: peer.GetAddress(), BootId: peer.GetBootId(),
			Version: peer.GetVersion(), CommandVersion: peer.GetCommandVersion(), Forked: true,
		}},
	}})
	return err
}

// admitUser returns an error if a user must wait for a repair.
func (s *Server) admitUser(user pki.ID) error {
	if user.Role != pki.RoleOperator && s.dir.HasFork() {
		return errs.Errorf(codes.FailedPrecondition,
			"the cluster has lost acknowledged writes, and admits only operators until it is repaired").
			WithHint("an operator must run `trivet doctor`")
	}
	if s.denials != nil {
		return s.denials.Admit(user)
	}
	return nil
}

// repairMethods are the prefixes of the calls that precede a restore.
var repairMethods = []string{
	"/grpc.",
	"/" + operatorsvc.Enrollment_ServiceDesc.ServiceName + "/",
	operatorsvc.Operator_GetRevocations_FullMethodName,
	operatorsvc.Operator_Status_FullMethodName,
	operatorsvc.Operator_Diagnose_FullMethodName,
	operatorsvc.Operator_Digest_FullMethodName,
}

// outageMethods are the calls with which an operator looks into a server, or reaches a node, while there is no leader.
var outageMethods = []string{
	operatorsvc.Operator_ProfileProcess_FullMethodName,
	carriersvc.Carriers_OfferService_FullMethodName,
}

// admitOperator returns an error if new servers admit the caller only to restore them, and method is for something else.
func (s *Server) admitOperator(ctx context.Context, method string) error {
	caller := roles.Caller(ctx)
	matches := func(prefix string) bool { return strings.HasPrefix(method, prefix) }
	if caller.Role != pki.RoleOperator || slices.ContainsFunc(repairMethods, matches) {
		return nil
	}
	isFounded := func(root *fsm.Root) bool { return root.Meta().GetClusterId() != "" }
	isLimited := func(root *fsm.Root) bool { return identity.MayOnlyRestore(root, caller, roles.Certificate(ctx)) }
	root := s.machine.Root()
	if !isLimited(root) && (isFounded(root) || slices.ContainsFunc(outageMethods, matches)) {
		return nil
	}
	// The local state may lack the restore, or the cluster's first command, which says whom it admits.
	// A call that was admitted before that command would take effect once there is a leader.
	root, err := s.engine.Read(ctx, engine.Linearizable, 0)
	switch {
	case err != nil:
		return err
	case !isFounded(root):
		return errs.Errorf(codes.Unavailable, "the cluster is still being initialized")
	case !isLimited(root):
		return nil
	}
	refusal := errs.Errorf(codes.PermissionDenied,
		"the servers are newer than your certificate, and cannot know whether %s was denied", caller)
	switch {
	case root.Len(fsm.TablePolicies) > 0:
		// A newer operator has put the cluster into use, so a restore would destroy its state.
		return refusal.WithHint("ask an operator of the new cluster for a token, and run `trivet login`")
	case method == operatorsvc.Operator_RestoreSnapshot_FullMethodName:
		return nil
	}
	// A running command waits for the policies.
	return refusal.WithHint("%s", foundingHint).WithMeta(errs.KeyNoPolicies, "true")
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
