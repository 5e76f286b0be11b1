//go:build linux

package sessionapi

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"unicode"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/cluster/auth/roles"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/presence"
	"trivet/cluster/sessions"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/internal/http/httpcatch"
	"trivet/internal/http/httpfilter"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	commandv1 "trivet/proto/trivet/command/v1"
	sessionv1 "trivet/proto/trivet/session/v1"
	"trivet/proto/trivet/session/v1/sessionsvc"
)

// Config configures a [Service].
type Config struct {
	Core     sessions.Core
	Sessions *sessions.Service
	Registry *presence.Registry
	// Tickets issues the tickets with which the owner of a session reaches nodes.
	Tickets func(ctx context.Context, session *commandv1.SessionRow, nodes []string) (*carrierv1.GetRelayTicketsResponse, error)
	// NodeConnected reports whether a node has a control stream.
	NodeConnected func(node string) bool
	// Stopping is closed when the server begins to shut down.
	Stopping <-chan struct{}
}

// Service implements trivet.session.v1.Sessions.
type Service struct {
	sessionsvc.UnimplementedSessionsServer
	cfg Config
}

// New returns a Service.
func New(cfg Config) *Service { return &Service{cfg: cfg} }

// product is the product name of the sessions that this service opens.
const product = "trivet"

// OpenSession starts a client session.
func (s *Service) OpenSession(ctx context.Context, req *sessionv1.OpenSessionRequest) (*sessionv1.Session, error) {
	caller := roles.Caller(ctx)
	info := &commandv1.ClientInfo{
		Name: cmp.Or(req.GetName(), caller.Name), Product: product, Version: req.GetVersion(), Namespace: req.GetNamespace(),
	}
	res, err := s.cfg.Sessions.Propose(ctx, caller.String(), &commandv1.Command{Op: &commandv1.Command_ArriveClient{
		ArriveClient: &commandv1.ArriveClient{Info: info},
	}})
	if err != nil {
		return nil, err
	}
	return &sessionv1.Session{Id: res.GetSession().GetId()}, nil
}

// CloseSession ends a session and its intercepts.
func (s *Service) CloseSession(ctx context.Context, req *sessionv1.CloseSessionRequest) (*sessionv1.CloseSessionResponse, error) {
	if req.GetSessionId() == "" {
		return nil, invalid("session_id must not be empty")
	}
	return new(sessionv1.CloseSessionResponse), s.cfg.Sessions.End(ctx, roles.Caller(ctx).String(), req.GetSessionId())
}

// CreateIntercept requests agents for a workload and creates an intercept.
func (s *Service) CreateIntercept(ctx context.Context, req *sessionv1.CreateInterceptRequest) (*sessionv1.Intercept, error) {
	sess, err := s.cfg.Sessions.Get(ctx, req.GetSessionId(), commandv1.SessionKind_SESSION_KIND_CLIENT)
	if err != nil {
		return nil, err
	}
	if err := validate(req); err != nil {
		return nil, err
	}
	op := toCommand(sess.GetClient(), req)
	spec := op.GetSpec()
	if err := sessions.CheckFilter(spec); err != nil {
		return nil, err
	}
	workload, err := s.cfg.Sessions.Authorize(ctx, sess, spec)
	if err != nil {
		return nil, err
	}
	if hasUpstreamAgent(s.cfg.Core.Root(), workload) {
		return nil, errUpstreamAgent
	}
	if err := s.cfg.Sessions.CheckServed(workload, spec); err != nil {
		return nil, err
	}
	if err := fsm.CheckContainer(workload, spec.GetContainerName()); err != nil {
		return nil, errs.Errorf(codes.NotFound, "%w", err)
	}
	if spec.GetNoDefaultPort() {
		// Without a port, the choice must be known now to find conflicts.
		spec.ContainerName = cmp.Or(spec.GetContainerName(), fsm.DefaultContainer(workload, spec.GetServiceName(), nil))
	}
	if err := s.cfg.Sessions.RequestAgents(ctx, sess, workload); err != nil {
		return nil, err
	}
	spec.WorkloadKind = workload.GetKind()
	row, err := s.cfg.Sessions.CreateIntercept(ctx, sess, op)
	if err != nil {
		return nil, err
	}
	// A retried request gets a shortened row, and this server may have a newer row.
	root, err := s.cfg.Core.Read(ctx, engine.Default, row.GetCreateRevision())
	if err != nil {
		return nil, err
	}
	if current, ok := root.Intercept(row.GetId()); ok {
		row = current
	}
	return s.describe(ctx, root, row, s.readEnvironment(ctx, row), nil), nil
}

// DeleteIntercept deletes one of a session's intercepts.
func (s *Service) DeleteIntercept(ctx context.Context, req *sessionv1.DeleteInterceptRequest) (*sessionv1.DeleteInterceptResponse, error) {
	// Unlike Get, Lookup asks Kubernetes nothing, so that a user can always let go.
	sess, err := s.cfg.Sessions.Lookup(ctx, req.GetSessionId())
	switch {
	case err != nil:
		return nil, err
	case sess.GetKind() != commandv1.SessionKind_SESSION_KIND_CLIENT:
		return nil, sessions.NotFound(req.GetSessionId())
	case req.GetName() == "":
		return nil, invalid("name must not be empty")
	}
	return new(sessionv1.DeleteInterceptResponse), s.cfg.Sessions.DeleteIntercept(ctx, sess, req.GetName())
}

var errUpstreamAgent = errs.New(codes.FailedPrecondition, "UPSTREAM_AGENT",
	"workload has a Telepresence sidecar, which cannot tunnel to this client").
	WithHint("run trivet node on the workload's host, or use the Telepresence client")

// hasUpstreamAgent reports whether a pod of w has an agent that does not accept carriers.
func hasUpstreamAgent(root *fsm.Root, w *commandv1.WorkloadRow) bool {
	for agent := range root.AgentsOf(w.GetNamespace(), w.GetName()) {
		if agent.GetAgent().GetProduct() != product {
			return true
		}
	}
	return slices.ContainsFunc(w.GetPods(), func(p *commandv1.Pod) bool { return p.GetSidecar() && fsm.ExpectsAgent(p) })
}

func invalid(format string, args ...any) error {
	return errs.Errorf(codes.InvalidArgument, format, args...)
}

// validate checks the fields that the state machine would accept or misname.
func validate(req *sessionv1.CreateInterceptRequest) error {
	switch {
	case req.GetName() == "":
		return invalid("name must not be empty")
	case strings.ContainsFunc(req.GetName(), func(r rune) bool { return !unicode.IsPrint(r) }):
		return invalid("name %.64q is not printable", req.GetName())
	case req.GetWorkload() == "":
		return invalid("workload must not be empty")
	case len(req.GetPorts()) == 0 && !req.GetReplace() && proto.Size(req.GetFilter()) == 0:
		return invalid("ports must not be empty")
	case req.GetReplace() && (req.GetWiretap() || proto.Size(req.GetFilter()) > 0):
		return invalid("filters and wiretaps need the application, so they cannot replace its container")
	}
	if req.GetCatch() != nil {
		return validateCatch(req)
	}
	for i, p := range req.GetPorts() {
		switch {
		case p.GetLocal() < 1 || p.GetLocal() > math.MaxUint16:
			return invalid("local port %d is not between 1 and 65535", p.GetLocal())
		case i > 0 && p.GetRemote() == "":
			return invalid("an additional port must name the workload's port")
		}
	}
	return nil
}

func validateCatch(req *sessionv1.CreateInterceptRequest) error {
	if ports := req.GetPorts(); !req.GetWiretap() || len(ports) != 1 || ports[0].GetLocal() != 0 {
		return invalid("a catch must be a wiretap of one port, without a local port")
	}
	if _, err := httpcatch.Parse(req.GetCatch()); err != nil {
		return errs.Errorf(codes.InvalidArgument, "%w", err).WithHint(httpcatch.SyntaxHint)
	}
	return nil
}

// toCommand converts a valid request.
func toCommand(client *commandv1.ClientInfo, req *sessionv1.CreateInterceptRequest) *commandv1.CreateIntercept {
	filter := req.GetFilter()
	spec := &commandv1.InterceptSpec{
		Name:          req.GetName(),
		Client:        client.GetName(),
		Workload:      req.GetWorkload(),
		Namespace:     cmp.Or(req.GetNamespace(), client.GetNamespace(), "default"),
		TargetHost:    cmp.Or(req.GetLocalAddress(), "127.0.0.1"),
		ContainerName: req.GetContainer(),
		NoDefaultPort: len(req.GetPorts()) == 0,
		TryTargetPort: req.GetCatch() == nil,
		Mechanism:     "tcp",
		HeaderFilters: httpfilter.Headers(filter.GetHeaders(), filter.GetMethods(), filter.GetKey()),
		PathFilters:   filter.GetPaths(),
		Wiretap:       req.GetWiretap(),
		Replace:       req.GetReplace(),
		Reconnect:     req.GetReconnect(),
		Carriers:      true,
		Catch:         req.GetCatch(),
	}
	if proto.Size(filter) > 0 {
		spec.Mechanism = "http"
	}
	for i, p := range req.GetPorts() {
		if i == 0 {
			spec.PortIdentifier, spec.TargetPort = p.GetRemote(), int32(p.GetLocal())
			continue
		}
		port, protocol, _ := strings.Cut(p.GetRemote(), "/")
		spec.PodPorts = append(spec.PodPorts, fmt.Sprintf("%s:%d/%s", port, p.GetLocal(), cmp.Or(protocol, "TCP")))
	}
	return &commandv1.CreateIntercept{Spec: spec, Force: req.GetForce(), Lease: int64(req.GetLease().AsDuration())}
}
