//go:build linux

package telepresence

import (
	"cmp"
	"context"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/emptypb"

	"trivet/cluster/auth/grants"
	"trivet/cluster/auth/roles"
	"trivet/cluster/catalog"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/sessions"
	"trivet/internal/errs"
	"trivet/proto/telepresence/manager"
	commandv1 "trivet/proto/trivet/command/v1"
)

// ReconnectClient resumes a session. If it still exists, the state in the request
// is ignored. Otherwise the session and its intercepts are recreated and its agents
// are started again, provided that the ID was issued to this caller.
func (s *Service) ReconnectClient(ctx context.Context, req *manager.ReconnectClientRequest) (*emptypb.Empty, error) {
	if err := s.catchUp(ctx, req.GetSession()); err != nil {
		return nil, err
	}
	row, err := s.session(ctx, req.GetSession(), commandv1.SessionKind_SESSION_KIND_CLIENT)
	if errs.Code(err) == codes.NotFound {
		return s.restoreClient(ctx, req, err)
	}
	if err != nil {
		return nil, err
	}
	return s.touch(ctx, row.GetId(), time.Time{})
}

// catchUp updates the local state so that a session that just ended is not reported
// as live.
func (s *Service) catchUp(ctx context.Context, info *manager.SessionInfo) error {
	if _, err := s.cfg.Core.Read(ctx, engine.Linearizable, 0); err != nil {
		return keepaliveAborted(info.GetSessionId(), err)
	}
	return nil
}

// restoreClient recreates a session or returns notFound.
func (s *Service) restoreClient(ctx context.Context, req *manager.ReconnectClientRequest, notFound error) (*emptypb.Empty, error) {
	id, info := req.GetSession().GetSessionId(), req.GetClient()
	if !s.isClientIDOf(id, roles.Caller(ctx).String(), info.GetInstallId()) {
		return nil, notFound
	}
	res, err := s.arriveClient(ctx, info, id)
	if err != nil {
		return nil, err
	}
	for _, spec := range claimedSpecs(id, req.GetIntercepts()) {
		if err := s.restoreIntercept(ctx, res.GetSession(), spec); err != nil {
			// The client sees in its watch that the intercept is missing.
			s.cfg.Logger.Debug("failed to restore intercept", "session", id, "intercept", spec.GetName(), "err", err)
		}
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
	}
	for _, key := range claimedWorkloads(req.GetAgents(), info.GetNamespace()) {
		if err := s.restoreAgents(ctx, res.GetSession(), key); err != nil {
			// The client sees in its watch that the agents are missing.
			s.cfg.Logger.Debug("failed to restore agents", "session", id, "workload", key, "err", err)
		}
	}
	return new(emptypb.Empty), ctx.Err()
}

// claimedWorkloads returns the workloads of the claimed agents, by default in namespace. The
// other fields are untrusted: only nodes and sidecars describe agents.
func claimedWorkloads(claimed []*manager.AgentInfo, namespace string) (out []catalog.Key) {
	for _, a := range claimed {
		key := catalog.Key{Namespace: cmp.Or(a.GetNamespace(), namespace), Name: a.GetName()}
		if !slices.Contains(out, key) {
			out = append(out, key)
		}
	}
	return out
}

// restoreAgents is EnsureAgent without the wait. An ingest has nothing else that keeps its agents.
func (s *Service) restoreAgents(ctx context.Context, sess *commandv1.SessionRow, key catalog.Key) error {
	// A client also reports the agents of its colleagues, so a denial is not audited.
	needed := grants.Request{Namespace: key.Namespace, Workload: key.Name, Verb: grants.Use}
	if err := s.cfg.Access.Check(ctx, sessions.Subject(ctx, sess), needed); err != nil {
		return err
	}
	if err := s.cfg.Catalog.Ready(ctx); err != nil {
		return err
	}
	workload, ok := s.cfg.Catalog.Get(key.Namespace, key.Name)
	if !ok {
		return workloadNotFound(key.Namespace, key.Name)
	}
	return s.cfg.Sessions.RequestAgents(ctx, sess, workload)
}

// claimedSpecs returns the specs of the claimed intercepts that belong to session.
// All other fields are untrusted and ignored.
func claimedSpecs(session string, claimed []*manager.InterceptInfo) []*commandv1.InterceptSpec {
	var out []*commandv1.InterceptSpec
	for _, i := range claimed {
		isRemoved := i.GetDisposition() == manager.InterceptDispositionType_REMOVED
		if i.GetSpec() == nil || isRemoved || i.GetId() != session+":"+i.GetSpec().GetName() {
			continue
		}
		out = append(out, fromSpec(i.GetSpec()))
	}
	return out
}

// restoreIntercept creates an intercept without waiting for agents, which may still
// be reconnecting.
func (s *Service) restoreIntercept(ctx context.Context, sess *commandv1.SessionRow, spec *commandv1.InterceptSpec) error {
	workload, err := s.cfg.Sessions.Authorize(ctx, sess, spec)
	if err != nil {
		return err
	}
	if err := cmp.Or(sessions.CheckFilter(spec), checkOptions(workload, spec), s.checkReplace(workload, spec)); err != nil {
		return err
	}
	if err := s.cfg.Sessions.RequestAgents(ctx, sess, workload); err != nil {
		return err
	}
	// The caller's request number was used to restore the session.
	_, err = s.cfg.Core.Propose(ctx, sessions.Identity(ctx, sess), nil, &commandv1.Command{Op: &commandv1.Command_CreateIntercept{
		CreateIntercept: &commandv1.CreateIntercept{SessionId: sess.GetId(), Spec: spec, User: string(roles.User(ctx))},
	}})
	return err
}
