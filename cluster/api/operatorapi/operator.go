//go:build linux

// Package operatorapi implements trivet.operator.v1.Operator, the service behind
// most CLI commands.
//
// Clients can see and delete only their own intercepts. Operators and viewers can
// see all objects, with secrets removed.
package operatorapi

import (
	"context"
	"io"
	"log/slog"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"trivet/cluster/audit"
	"trivet/cluster/auth/grants"
	"trivet/cluster/auth/roles"
	"trivet/cluster/backup/archive"
	"trivet/cluster/catalog"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/consensus/logstore"
	"trivet/cluster/consensus/replica"
	"trivet/cluster/health/diagnosis"
	"trivet/cluster/health/support"
	"trivet/cluster/presence"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	commandv1 "trivet/proto/trivet/command/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// Core is the part of the engine that the handlers use.
type Core interface {
	Propose(ctx context.Context, identity string, req *engine.Request, cmd *commandv1.Command) (*commandv1.Result, error)
	Read(ctx context.Context, level engine.Level, seen uint64) (*fsm.Root, error)
	Root() *fsm.Root
	Watch(after uint64) *fsm.Cursor
	WatchFrom(root *fsm.Root) *fsm.Cursor
}

// Raft reports the status of the local replica.
type Raft interface {
	ID() string
	Term() uint64
	Info() replica.Info
	Leader() (id, address string)
	LastContact() time.Time
	LogStore() string
	DiskStats() logstore.Stats
}

// Members lists and changes the cluster's servers. See membership.Admin.
type Members interface {
	Name(id string) string
	Servers(ctx context.Context) ([]*operatorv1.Server, error)
	AddPeer(ctx context.Context, req *operatorv1.AddPeerRequest) (*operatorv1.Peer, error)
	RemovePeer(ctx context.Context, nameOrID string, force bool) (*operatorv1.Peer, error)
	TransferLeadership(ctx context.Context, nameOrID string) (from, to string, err error)
}

// Snapshots saves and restores the cluster state. See backup.Service.
type Snapshots interface {
	Save(ctx context.Context, w io.Writer) (archive.Meta, error)
	Restore(ctx context.Context, caller string, r io.Reader, newKeys bool) (*operatorv1.RestoreSnapshotResponse, error)
}

// Health reports the health of the local server. See health.Checker.
type Health interface {
	Ready() error
}

// Config configures a Service.
type Config struct {
	// Name and Version identify this server.
	Name, Version string

	Core      Core
	Catalog   catalog.Catalog
	Access    *grants.Authorizer
	Raft      Raft
	Members   Members
	Snapshots Snapshots
	Health    Health
	Diagnosis *diagnosis.Service
	View      *presence.View
	Authority Authority
	// Stopping is closed at shutdown to end open streams.
	Stopping <-chan struct{}
	// Actors returns the leader's supervision tree.
	Actors func(context.Context) (*operatorv1.GetActorsResponse, error)
	// SupportFiles are sent by Collect, along with the status and profiles.
	SupportFiles []support.File
	Logger       *slog.Logger
	Audit        *audit.Log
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
	root := s.cfg.Core.Root()
	servers, err := s.cfg.Members.Servers(ctx)
	if err != nil {
		return nil, err
	}
	leader, _ := s.cfg.Raft.Leader()
	out := &operatorv1.StatusResponse{
		ClusterId: root.Meta().GetClusterId(), Server: s.cfg.Name, Version: s.cfg.Version,
		Leader: s.cfg.Members.Name(leader), Term: s.cfg.Raft.Term(), Revision: root.Revision(), Servers: servers,
		Ready: s.cfg.Health.Ready() == nil,
	}
	visible, err := s.cfg.Access.Visible(ctx, grants.Caller(ctx))
	if err != nil {
		return nil, err
	}
	s.count(out, root, visible)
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
	for range root.Nodes {
		out.Nodes++
	}
	out.Workloads = uint32(len(s.cfg.Catalog.Select(visible)))
}

func toTimestamp(unixNano int64) *timestamppb.Timestamp {
	if unixNano == 0 {
		return nil
	}
	return timestamppb.New(time.Unix(0, unixNano))
}
