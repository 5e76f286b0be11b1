//go:build linux

package telepresence

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/emptypb"

	"trivet/cluster/auth/roles"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/sessions"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/proto/telepresence/manager"
	commandv1 "trivet/proto/trivet/command/v1"
)

// agentSessionPrefix precedes the pod UID in an agent's session ID.
const agentSessionPrefix = "agent:"

// Version returns the implemented Telepresence version. It requires no session.
// Upstream clients take a name without the prefix "OSS " for a commercial manager.
func (s *Service) Version(context.Context, *emptypb.Empty) (*manager.VersionInfo2, error) {
	return &manager.VersionInfo2{Name: "OSS trivet", Version: contractVersion}, nil
}

// ArriveAsClient starts a client session.
func (s *Service) ArriveAsClient(ctx context.Context, info *manager.ClientInfo) (*manager.SessionInfo, error) {
	res, err := s.arriveClient(ctx, info, s.newClientID(roles.Caller(ctx).String(), info.GetInstallId()))
	if err != nil {
		return nil, err
	}
	s.noteConnection(ctx, res.GetSession())
	out := s.sessionInfo(res.GetSession().GetId())
	if id := info.GetInstallId(); id != "" {
		out.InstallId = &id
	}
	return out, nil
}

// arriveClient starts a client session with the given ID.
func (s *Service) arriveClient(ctx context.Context, info *manager.ClientInfo, id string) (*commandv1.Result, error) {
	if err := cmp.Or(checkManaged(ctx, info.GetNamespace()), checkClient(info)); err != nil {
		return nil, err
	}
	op := &commandv1.ArriveClient{Info: &commandv1.ClientInfo{
		Name:      info.GetName(),
		InstallId: info.GetInstallId(),
		Product:   info.GetProduct(),
		Version:   info.GetVersion(),
		Namespace: info.GetNamespace(),
	}}
	if roles.Confined(ctx) != nil {
		// The client presents no credentials to agents.
		op.Upstream, op.User = true, string(roles.User(ctx))
	}
	cmd := &commandv1.Command{StampedId: id, Op: &commandv1.Command_ArriveClient{ArriveClient: op}}
	return s.cfg.Sessions.Propose(ctx, roles.SessionOwner(ctx, info.GetName()), cmd)
}

// ArriveAsAgent starts an agent session or returns the pod's existing one.
func (s *Service) ArriveAsAgent(ctx context.Context, info *manager.AgentInfo) (*manager.SessionInfo, error) {
	return s.arriveAgent(ctx, info, "")
}

// arriveAgent implements ArriveAsAgent. A non-empty id is reused as the session ID.
func (s *Service) arriveAgent(ctx context.Context, info *manager.AgentInfo, id string) (*manager.SessionInfo, error) {
	if err := s.authorizeAgent(ctx, info); err != nil {
		return nil, err
	}
	op := &commandv1.ArriveAgent{Info: fromAgent(info), SessionId: id, Upstream: roles.Confined(ctx) != nil}
	res, err := s.cfg.Sessions.ArriveAgent(ctx, op)
	if err != nil {
		return nil, err
	}
	if row := res.GetSession(); row.GetModifyRevision() != res.GetRevision() {
		// The command was a no-op, so it did not count as a heartbeat.
		if _, err := s.touch(ctx, row.GetId(), time.Time{}); err != nil {
			return nil, err
		}
	}
	return s.sessionInfo(res.GetSession().GetId()), nil
}

func (s *Service) sessionInfo(id string) *manager.SessionInfo {
	return &manager.SessionInfo{SessionId: id, ManagerInstallId: s.cfg.Core.Root().Meta().GetClusterId()}
}

// authorizeAgent checks that the caller may register the agent: a node for pods
// that it reported, an agent for the workload in its certificate.
func (s *Service) authorizeAgent(ctx context.Context, info *manager.AgentInfo) error {
	caller := roles.Caller(ctx)
	// The state machine rejects missing fields with the prescribed texts.
	if info.GetName() == "" || info.GetNamespace() == "" {
		return nil
	}
	if roles.Confined(ctx) != nil {
		return s.authorizeUpstreamAgent(ctx, info)
	}
	switch caller.Role {
	case pki.RoleNode:
		if nodeReportedPod(s.cfg.Core.Root(), caller.Name, info) {
			return nil
		}
		root, err := s.cfg.Core.Read(ctx, engine.Linearizable, 0)
		if err != nil {
			return err
		}
		if nodeReportedPod(root, caller.Name, info) {
			return nil
		}
		return errs.Errorf(codes.PermissionDenied, "node %s did not report pod %q of workload %s.%s",
			caller.Name, info.GetPodUid(), info.GetName(), info.GetNamespace()).
			WithHint("a node may register agents only for pods that it reports")
	case pki.RoleAgent:
		if matchesAgent(caller.Name, info) {
			return nil
		}
	}
	return errs.Errorf(codes.PermissionDenied, "%s may not register as an agent of %s.%s", caller, info.GetName(), info.GetNamespace())
}

// matchesAgent reports whether a certificate name, <namespace>/<kind>/<workload>/<pod uid>,
// identifies the agent.
func matchesAgent(name string, info *manager.AgentInfo) bool {
	p := strings.Split(name, "/")
	return len(p) == 4 && p[0] == info.GetNamespace() && p[2] == info.GetName() &&
		strings.EqualFold(p[1], info.GetKind()) && p[3] == info.GetPodUid()
}

func nodeReportedPod(root *fsm.Root, node string, info *manager.AgentInfo) bool {
	row, ok := root.Workload(info.GetNamespace(), info.GetName())
	return ok && slices.ContainsFunc(row.GetPods(), func(p *commandv1.Pod) bool {
		if p.GetNode() != node {
			return false
		}
		// Legacy agents do not send a pod UID.
		if info.GetPodUid() == "" {
			return p.GetName() == info.GetPodName()
		}
		return p.GetUid() == info.GetPodUid()
	})
}

// ReconnectAgent resumes a session. An ended session is recreated, because agents
// that use this RPC never call ArriveAsAgent twice. That requires an ID derived
// from the UID of a pod for which the caller is authorized.
func (s *Service) ReconnectAgent(ctx context.Context, req *manager.ReconnectAgentRequest) (*emptypb.Empty, error) {
	if err := s.catchUp(ctx, req.GetSession()); err != nil {
		return nil, err
	}
	row, err := s.session(ctx, req.GetSession(), commandv1.SessionKind_SESSION_KIND_AGENT)
	id, uid := req.GetSession().GetSessionId(), req.GetAgent().GetPodUid()
	if errs.Code(err) == codes.NotFound && uid != "" && id == agentSessionPrefix+uid {
		_, err := s.arriveAgent(ctx, req.GetAgent(), id)
		return new(emptypb.Empty), err
	}
	if err != nil {
		return nil, err
	}
	return s.touch(ctx, row.GetId(), time.Time{})
}

// Remain keeps a session alive. It blocks while there is no leader, because early
// Telepresence versions shut down on an error.
func (s *Service) Remain(ctx context.Context, req *manager.RemainRequest) (*emptypb.Empty, error) {
	row, err := s.session(ctx, req.GetSession(), 0)
	if id := req.GetSession().GetSessionId(); errs.Code(err) == codes.NotFound || id == "" {
		return nil, unknownKeepalive(id)
	}
	if errs.Code(err) == codes.Unavailable {
		// Only a leader can tell an unknown session from a new one.
		return nil, keepaliveAborted(req.GetSession().GetSessionId(), err)
	}
	if err != nil {
		return nil, err
	}
	if row.GetKind() != commandv1.SessionKind_SESSION_KIND_CLIENT {
		return s.touch(ctx, row.GetId(), time.Time{})
	}
	var at time.Time
	if req.GetLastActivity().IsValid() {
		at = req.GetLastActivity().AsTime()
	}
	ctx, cancel := context.WithTimeout(ctx, clientRemainTimeout)
	defer cancel()
	return s.touch(ctx, row.GetId(), at)
}

// clientRemainTimeout bounds a client's Remain call. Telepresence clients end their
// session after 15 s without a response. Agents wait indefinitely but end their session on
// any error.
const clientRemainTimeout = 8 * time.Second

// touch records a heartbeat, and returns the errors that the contract prescribes. A zero
// lastActivity stands for now.
func (s *Service) touch(ctx context.Context, id string, lastActivity time.Time) (*emptypb.Empty, error) {
	switch err := s.cfg.Sessions.Touch(ctx, id, lastActivity); {
	case err == nil:
		return new(emptypb.Empty), nil
	case errs.Reason(err) == fsm.ReasonSessionNotFound:
		return nil, unknownKeepalive(id)
	default:
		return nil, keepaliveAborted(id, err)
	}
}

// unknownKeepalive returns an error whose text Telepresence prescribes.
func unknownKeepalive(id string) error {
	return errs.New(codes.NotFound, "SESSION_NOT_FOUND", "Session %q not found", id)
}

// keepaliveAborted wraps err in the code that the session's peer survives. Upstream
// clients end their session on Unavailable, and upstream agents never return after
// Aborted.
func keepaliveAborted(id string, err error) error {
	code := codes.Aborted
	if strings.HasPrefix(id, agentSessionPrefix) {
		code = codes.Unavailable
	}
	return errs.Errorf(code, "the keepalive of session %q did not reach a leader: %w", id, err).
		WithHint("retry the request")
}

// Depart ends a session. It is idempotent.
func (s *Service) Depart(ctx context.Context, info *manager.SessionInfo) (*emptypb.Empty, error) {
	if info.GetSessionId() == "" {
		return new(emptypb.Empty), nil
	}
	identity := roles.Caller(ctx).String()
	if roles.Confined(ctx) != nil {
		row, err := s.cfg.Sessions.Lookup(ctx, info.GetSessionId())
		switch {
		case err != nil:
			return nil, err
		case row == nil || sessions.CheckOwner(ctx, row) != nil:
			return new(emptypb.Empty), nil
		}
		identity = sessions.Identity(ctx, row)
	}
	return new(emptypb.Empty), s.cfg.Sessions.End(ctx, identity, info.GetSessionId())
}

// ReportMetrics counts the bytes of a finished tunnel. It does not look up the client's session,
// whose end may be what finished the tunnel.
func (s *Service) ReportMetrics(_ context.Context, m *manager.TunnelMetrics) (*emptypb.Empty, error) {
	s.reportedIngress.Add(m.GetIngressBytes())
	s.reportedEgress.Add(m.GetEgressBytes())
	return &emptypb.Empty{}, nil
}

// ReportedBytes returns the sums that agents have reported to this server. Ingress flows from a
// connection's initiator to its target, and egress flows back.
func (s *Service) ReportedBytes() (ingress, egress uint64) {
	return s.reportedIngress.Load(), s.reportedEgress.Load()
}
