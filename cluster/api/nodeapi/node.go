//go:build linux

// Package nodeapi implements trivet.node.v1.NodeControl.
//
// On the control stream, a node's hello and workload reports become Raft commands,
// and the node receives its desired state, and receives it again when it changes. A server
// first catches up to the highest revision that the node has seen, so the desired
// state never moves backward. The node acknowledges each state, and receives one after
// every deletion of an intercept on its pods, so that a deletion can be confirmed.
//
// A node's modules run in another process, which follows its own desired state on the
// module stream.
//
// The agent of each pod has a session, which it keeps alive on a stream of its own, and
// reviews the intercepts in the desired state.
package nodeapi

import (
	"context"
	"log/slog"
	"maps"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/actors"
	"trivet/cluster/auth/grants"
	"trivet/cluster/auth/roles"
	"trivet/cluster/catalog"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/nodestream"
	"trivet/cluster/presence"
	"trivet/cluster/sessions"
	"trivet/fsm"
	"trivet/internal/config/settings"
	"trivet/internal/errs"
	commandv1 "trivet/proto/trivet/command/v1"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/proto/trivet/node/v1/nodesvc"
)

const (
	// maxWorkloads and maxPods limit the size of one report.
	maxWorkloads   = 10_000
	maxPods        = 10_000
	catchUpTimeout = 10 * time.Second
	// handoverGrace is about the longest time for which two processes of a node both have a stream.
	handoverGrace = 5 * time.Second
)

// Config configures a [Service].
type Config struct {
	Core     sessions.Core
	Sessions *sessions.Service
	Access   *grants.Authorizer
	Registry *presence.Registry
	Catalog  catalog.Catalog
	// IgnoreWorkloads discards the workloads that nodes report. It is set on Kubernetes.
	IgnoreWorkloads bool
	// Admit returns an error unless the client may use the pod's agent.
	Admit func(context.Context, *nodev1.AdmitClientRequest) (*nodev1.AdmitClientResponse, error)
	// RecordHealth stores the health report of a node.
	RecordHealth func(node, address string, report *nodev1.ReportHealthRequest) error
	// RecordCopy notes a daemon that [Service.RefuseCopy] has refused.
	RecordCopy func(node, bootID, address string)
	// NodeConnected reports whether any server holds a node's control stream.
	NodeConnected func(node string) bool
	// EndedByPeer reports whether a stream that just ended was closed by the node.
	EndedByPeer func() bool
	// IsUpgraded reports whether all servers support this build's commands.
	IsUpgraded func() bool
	// Stopping is closed when the server begins to shut down.
	Stopping <-chan struct{}
	Logger   *slog.Logger
}

// Service implements trivet.node.v1.NodeControl.
type Service struct {
	nodesvc.UnimplementedNodeControlServer
	cfg Config
	// heldBack is the set of the identities of the nodes whose report waits for the servers' upgrade.
	heldBack sync.Map
	// cutOff is likewise the set of those that have reported more workloads than the limit.
	cutOff sync.Map
}

// New returns a Service.
func New(cfg Config) *Service { return &Service{cfg: cfg} }

// Sync serves the control stream of one node.
func (s *Service) Sync(stream grpc.BidiStreamingServer[nodev1.NodeReport, nodev1.DesiredState]) error {
	ctx, cancel := context.WithCancel(stream.Context())
	defer cancel()
	caller := roles.Caller(ctx)
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	hello := first.GetHello()
	if hello == nil {
		return errs.Errorf(codes.InvalidArgument, "first report must contain a hello")
	}
	if hello.GetName() != caller.Name {
		return errs.Errorf(codes.PermissionDenied, "certificate is for node %q, but the hello names %q", caller.Name, hello.GetName()).
			WithHint("set the node's name to the name in its certificate")
	}
	if err := s.catchUp(ctx, hello.GetHighest()); err != nil {
		return err
	}
	s.restartOnChange(ctx, caller.String())
	op := &commandv1.PutNode{
		Node: &commandv1.NodeRow{
			Name: hello.GetName(), BootId: hello.GetBootId(), Version: hello.GetVersion(), StealBackend: hello.GetStealBackend(),
			MissingFeatures: hello.GetMissingFeatures(), Kernel: hello.GetKernel(), Identity: caller.String(),
			CarrierAddress: hello.GetCarrierAddress(), Modules: hello.GetModules(), Debug: hello.GetDebug(), Labels: hello.GetLabels(),
			RowRetention: hello.GetRowRetention(),
		},
	}
	cmd := &commandv1.Command{Op: &commandv1.Command_PutNode{PutNode: op}}
	if _, err := s.cfg.Core.Propose(ctx, caller.String(), nil, cmd); err != nil {
		return err
	}
	if err := s.proposeReport(ctx, first); err != nil {
		return err
	}
	defer nodestream.Attach(ctx, s.cfg.Registry, actors.ControlStreamID(caller.Name))()
	return s.serveControl(ctx, stream, op.GetNode())
}

// ListPodOwners returns the workloads of the calling node's pods.
func (s *Service) ListPodOwners(ctx context.Context, _ *nodev1.ListPodOwnersRequest) (*nodev1.ListPodOwnersResponse, error) {
	caller, root, out := roles.Caller(ctx), s.cfg.Core.Root(), new(nodev1.ListPodOwnersResponse)
	for _, p := range s.cfg.Catalog.PodsOn(caller.Name) {
		if root.MayHost(caller.String(), p.Namespace, p.Pod.GetIp()) {
			out.Pods = append(out.Pods, &nodev1.PodOwner{
				Namespace: p.Namespace,
				Name:      p.Pod.GetName(),
				Uid:       p.Pod.GetUid(),
				Workload:  p.Name,
				Routes:    p.Routes,
			})
		}
	}
	if len(out.Pods) == 0 {
		return out, s.cfg.Catalog.Ready(ctx) // a server that has just started knows no pods
	}
	return out, nil
}

// ReportHealth records the health of a process of the calling node.
func (s *Service) ReportHealth(ctx context.Context, req *nodev1.ReportHealthRequest) (*nodev1.ReportHealthResponse, error) {
	return new(nodev1.ReportHealthResponse), s.cfg.RecordHealth(roles.Caller(ctx).Name, remoteAddress(ctx), req)
}

// AdmitClient checks whether a client may use the agent of a pod.
func (s *Service) AdmitClient(ctx context.Context, req *nodev1.AdmitClientRequest) (*nodev1.AdmitClientResponse, error) {
	return s.cfg.Admit(ctx, req)
}

// catchUp waits until this server has applied the node's highest fence.
func (s *Service) catchUp(ctx context.Context, highest *nodev1.Fence) error {
	if highest == nil {
		return nil
	}
	root := s.cfg.Core.Root()
	meta := root.Meta()
	if id := meta.GetClusterId(); highest.GetClusterId() != "" && id != "" && highest.GetClusterId() != id {
		return errs.New(codes.FailedPrecondition, "FOREIGN_CLUSTER", "node belongs to cluster %q, not %q", highest.GetClusterId(), id).
			WithHint("to move the node to this cluster, stop it and remove desired-state.pb from its state directory")
	}
	if highest.GetRestoreEpoch() < meta.GetRestoreEpoch() {
		// Revisions from before a restore are not comparable.
		return nil
	}
	if highest.GetRestoreEpoch() == meta.GetRestoreEpoch() && highest.GetTerm() < root.Position().Term {
		// The fence is older, even if recovery from a lost quorum discarded its revision.
		return nil
	}
	wctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
	defer cancel()
	_, err := s.cfg.Core.Read(wctx, engine.Default, highest.GetRevision())
	return err
}

func (s *Service) recvReport(ctx context.Context, stream nodesvc.NodeControl_SyncServer) error {
	r, err := stream.Recv()
	if err != nil {
		return err
	}
	if proto.Size(r) == 0 {
		return nodestream.ErrPing
	}
	if revision := r.GetAcceptedRevision(); revision != 0 {
		s.cfg.Registry.Acknowledge(actors.ControlStreamID(roles.Caller(ctx).Name), revision)
	}
	return s.proposeReport(ctx, r)
}

func (s *Service) proposeReport(ctx context.Context, r *nodev1.NodeReport) error {
	if d := r.GetDrained(); d != nil {
		caller := roles.Caller(ctx)
		op := &commandv1.CompleteDrain{Name: caller.Name, Id: d.GetId(), Forced: d.GetForced()}
		cmd := &commandv1.Command{Op: &commandv1.Command_CompleteDrain{CompleteDrain: op}}
		if _, err := s.cfg.Core.Propose(ctx, caller.String(), nil, cmd); err != nil {
			return err
		}
	}
	if err := s.proposeSandboxes(ctx, r); err != nil {
		return err
	}
	return s.proposeWorkloads(ctx, r)
}

func (s *Service) proposeSandboxes(ctx context.Context, r *nodev1.NodeReport) error {
	caller, pods := roles.Caller(ctx), r.GetWorkloads().GetSandboxedPods()
	// A proposal returns once this server has applied it, so the row has the stream's earlier reports.
	row, _ := s.cfg.Core.Root().Node(caller.Name)
	if r.GetWorkloads() == nil || maps.Equal(pods, row.GetSandboxedPods()) {
		return nil
	}
	_, err := s.cfg.Core.Propose(ctx, caller.String(), nil, &commandv1.Command{Op: &commandv1.Command_ReportSandboxes{
		ReportSandboxes: &commandv1.ReportSandboxes{Node: caller.Name, Pods: pods},
	}})
	if errs.Reason(err) == engine.ReasonUpgradeInProgress {
		s.heldBack.Store(caller.String(), true)
		return nil
	}
	return err
}

func (s *Service) proposeWorkloads(ctx context.Context, r *nodev1.NodeReport) error {
	if r.GetWorkloads() == nil || s.cfg.IgnoreWorkloads {
		return nil
	}
	caller := roles.Caller(ctx)
	workloads := s.applyLimit(caller, r.GetWorkloads().GetWorkloads())
	pods := 0
	for _, w := range workloads {
		pods += len(w.GetPods())
	}
	if len(workloads) > maxWorkloads || pods > maxPods {
		return errs.New(codes.InvalidArgument, "TOO_LARGE", "report has %d workloads and %d pods; the limits are %d and %d",
			len(workloads), pods, maxWorkloads, maxPods)
	}
	s.logOutOfScope(caller.String(), workloads)
	_, err := s.cfg.Core.Propose(ctx, caller.String(), nil, &commandv1.Command{Op: &commandv1.Command_ReportWorkloads{
		ReportWorkloads: &commandv1.ReportWorkloads{Node: caller.Name, Workloads: toStoredWorkloads(workloads)},
	}})
	return err
}

// serveControl receives reports, and sends the desired state on every change, until the stream ends.
func (s *Service) serveControl(ctx context.Context, stream nodesvc.NodeControl_SyncServer, registered *commandv1.NodeRow) error {
	node := registered.GetName()
	timer := time.NewTimer(0)
	defer timer.Stop()
	var sent *nodev1.DesiredState
	var overwritten time.Time
	var root *fsm.Root
	update := func(batch fsm.Batch) error {
		// needsAck is set if even an equal state must be sent, for the node to acknowledge.
		needsAck := batch.Resync || deletesIntercept(batch.Events, node, root, batch.Root)
		root = batch.Root
		switch row, ok := root.Node(node); {
		case !ok:
			return errs.Errorf(codes.Unavailable, "node %q is no longer registered", node).WithHint("reconnect")
		case row.GetBootId() != registered.GetBootId():
			// The row and the workloads are another daemon's now. This one must register again to restore its own.
			return newNameTakenError(node)
		case hasHello(row, registered):
			overwritten = time.Time{}
		case overwritten.IsZero():
			overwritten = time.Now()
		case time.Since(overwritten) >= handoverGrace:
			// Both sides of a hand-over register, in either order. The one that is left must do so last.
			return errs.Errorf(codes.Unavailable, "another process has registered node %q", node).WithHint("reconnect")
		}
		state := describeNode(root, node, s.cfg.Sessions.APIPort())
		state.Fence = sent.GetFence() // a new fence alone is no change
		if needsAck || !proto.Equal(state, sent) {
			state.Fence = fenceOf(root)
			if err := stream.Send(state); err != nil {
				return err
			}
			sent = state
		}
		timer.Stop()
		if until := nextLevelExpiry(sent); until != 0 {
			// When this override expires, another one may apply.
			timer.Reset(time.Until(time.Unix(0, until)))
		}
		if !overwritten.IsZero() {
			timer.Reset(handoverGrace - time.Since(overwritten))
		}
		return nil
	}
	return nodestream.Stream{
		Core: s.cfg.Core, Stopping: s.cfg.Stopping, Node: node, Timer: timer.C, Update: update,
		Affects: func(root *fsm.Root, e fsm.Event) bool { return mayChangeDesiredState(root, e, node) },
		Receive: func() error { return s.recvReport(ctx, stream) },
		Pong:    func() error { return stream.Send(new(nodev1.DesiredState)) },
	}.Run(ctx)
}

// hasHello reports whether two rows agree in the fields that come from a node's hello.
func hasHello(row, registered *commandv1.NodeRow) bool {
	a, b, hello := row.ProtoReflect(), registered.ProtoReflect(), new(nodev1.NodeHello).ProtoReflect().Descriptor().Fields()
	for i := range hello.Len() {
		if field := a.Descriptor().Fields().ByName(hello.Get(i).Name()); field != nil && !a.Get(field).Equal(b.Get(field)) {
			return false
		}
	}
	return true
}

func mayChangeDesiredState(root *fsm.Root, e fsm.Event, node string) bool {
	// An intercept that the node has may have been created anew for another workload.
	wasHere := e.Table == fsm.TableIntercepts && affectsPods(root, fsm.Event{Old: e.Old}, node)
	return wasHere || affectsNode(root, e, node)
}

// affectsNode reports whether e, which is part of root, can change a node's desired state.
func affectsNode(root *fsm.Root, e fsm.Event, node string) bool {
	switch e.Table {
	case fsm.TableNodes:
		return e.Key == node
	case fsm.TableConfig:
		return settings.IsLogLevel(e.Key)
	default:
		return affectsPods(root, e, node)
	}
}
