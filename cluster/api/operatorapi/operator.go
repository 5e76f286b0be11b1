//go:build linux

// Package operatorapi implements trivet.operator.v1.Operator, the service behind
// most CLI commands.
//
// Clients can see and delete only their own intercepts. Operators and viewers can
// see all objects, with secrets removed.
package operatorapi

import (
	"context"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"trivet/cluster/audit"
	"trivet/cluster/auth/grants"
	"trivet/cluster/auth/roles"
	"trivet/cluster/backup"
	"trivet/cluster/catalog"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/consensus/membership"
	"trivet/cluster/consensus/replica"
	"trivet/cluster/doctor"
	"trivet/cluster/presence"
	"trivet/cluster/serverhealth"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	commandv1 "trivet/proto/trivet/command/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// Config configures a Service.
type Config struct {
	// Name and Version identify this server.
	Name, Version string

	Core      *engine.Engine
	Catalog   catalog.Catalog
	Access    *grants.Authorizer
	Raft      *replica.Replica
	Members   *membership.Admin
	Snapshots *backup.Service
	Health    *serverhealth.Checker
	Monitor   *serverhealth.Monitor
	Diagnosis *doctor.Service
	View      *presence.View
	Authority Authority
	// Stopping is closed at shutdown to end open streams.
	Stopping <-chan struct{}
	// Actors returns the leader's supervision tree.
	Actors func(context.Context) (*operatorv1.GetActorsResponse, error)
	Audit  *audit.Log
}

// Service implements operatorsvc.OperatorServer.
type Service struct {
	operatorsvc.UnimplementedOperatorServer
	cfg Config
}

// New returns a Service.
func New(cfg Config) *Service { return &Service{cfg: cfg} }

func (s *Service) read(ctx context.Context) (*fsm.Root, error) {
	level, seen, err := engine.ReadOptions(ctx)
	if err != nil {
		return nil, err
	}
	return s.cfg.Core.Read(ctx, level, seen)
}

func (s *Service) propose(ctx context.Context, cmd *commandv1.Command) (*commandv1.Result, error) {
	req, err := engine.RequestFromContext(ctx)
	if err != nil {
		return nil, err
	}
	return s.cfg.Core.Propose(ctx, roles.Caller(ctx).String(), req, cmd)
}

func canSeeAll(id pki.ID) bool { return id.Role == pki.RoleOperator || id.Role == pki.RoleViewer }

// listScope returns the namespaces that a list request covers: the named one, or all that
// the caller may list.
func (s *Service) listScope(ctx context.Context, namespace string) (grants.Scope, error) {
	if namespace == "" {
		return s.cfg.Access.Visible(ctx, grants.Caller(ctx))
	}
	err := s.cfg.Access.Require(ctx, grants.Caller(ctx), grants.Request{Namespace: namespace, Verb: grants.List})
	return func(ns string) bool { return ns == namespace }, err
}

// Status summarizes the cluster, counting only in the caller's namespaces. It reads local
// state, so it works without a leader.
func (s *Service) Status(ctx context.Context, _ *operatorv1.StatusRequest) (*operatorv1.StatusResponse, error) {
	known, root := s.cfg.Core.KnowsState(), s.cfg.Core.Root()
	servers, err := s.cfg.Members.Servers(ctx)
	if err != nil {
		return nil, err
	}
	leader, _ := s.cfg.Raft.Leader()
	out := &operatorv1.StatusResponse{
		ClusterId: root.Meta().GetClusterId(), Server: s.cfg.Name, Version: s.cfg.Version,
		Leader: s.cfg.Members.Name(leader), Term: s.cfg.Raft.Term(), Revision: root.Revision(), Servers: servers,
		Ready: s.cfg.Health.Ready() == nil, RestoreEpoch: root.Meta().GetRestoreEpoch(), StateUnknown: !known,
		Origin: root.Origin(),
	}
	for _, e := range s.cfg.Monitor.Elections() {
		out.Elections = append(out.Elections, &operatorv1.Election{
			Term:   e.Term,
			Leader: s.cfg.Members.Name(e.Leader),
			Time:   timestamppb.New(e.Seen),
		})
	}
	visible, err := s.cfg.Access.Visible(ctx, grants.Caller(ctx))
	if err != nil {
		return nil, err
	}
	if known {
		s.count(out, root, visible)
	}
	return out, nil
}

// count sets the numbers of objects in out.
func (s *Service) count(out *operatorv1.StatusResponse, root *fsm.Root, visible grants.Scope) {
	for row := range root.Sessions {
		if a := row.GetAgent(); a != nil && visible(a.GetNamespace()) {
			out.Agents++
		} else if a == nil && visible(row.GetClient().GetNamespace()) {
			out.Clients++
		}
	}
	for row := range root.Intercepts {
		if visible(row.GetSpec().GetNamespace()) {
			out.Intercepts++
		}
	}
	out.Nodes = uint32(root.Len(fsm.TableNodes))
	out.Workloads = uint32(len(s.cfg.Catalog.Select(visible)))
}

func toTimestamp(unixNano int64) *timestamppb.Timestamp {
	if unixNano == 0 {
		return nil
	}
	return timestamppb.New(time.Unix(0, unixNano))
}
