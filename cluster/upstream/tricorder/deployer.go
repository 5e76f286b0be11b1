//go:build linux

// Package tricorder serves Tricorder's ModuleDeployer service, the stream on
// which agents receive their module assignments, and its ProcessCollector service.
//
// Any server can hold the stream. The contract gives an agent no way to report its
// modules, so every new stream starts with the full desired state, and agents treat
// repeated assignments as no-ops. An assignment is committed before it is sent, and
// a result counts only for the latest assignment.
//
// Upstream Tricorder agents connect without certificates on a plaintext listener;
// see upstream.go. A client with a node's certificate follows the assignments of that
// node instead.
package tricorder

import (
	"cmp"
	"context"
	"log/slog"
	"strings"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/cluster/auth/roles"
	"trivet/cluster/catalog"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/nodestream"
	"trivet/cluster/presence"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/proto/tricorder/deployer"
	"trivet/proto/tricorder/deployersvc"
	"trivet/proto/tricorder/module"
	commandv1 "trivet/proto/trivet/command/v1"
	nodev1 "trivet/proto/trivet/node/v1"
)

// Core is the part of the engine that the service uses.
type Core interface {
	nodestream.Core
	Read(ctx context.Context, level engine.Level, seen uint64) (*fsm.Root, error)
}

// Config configures a Service.
type Config struct {
	Core Core
	// Registry tracks this server's streams, and View the streams of all servers.
	Registry *presence.Registry
	View     *presence.View
	// Catalog has the pods of upstream agents.
	Catalog catalog.Catalog
	// UpstreamModule returns the module that upstream agents receive for a bundle.
	UpstreamModule func(ctx context.Context, digest string) (*module.Module, error)
	// Database receives the rows of upstream agents. If it is nil, they get no modules.
	Database Database
	// Stopping is closed when the server begins to shut down.
	Stopping <-chan struct{}
	Logger   *slog.Logger
}

// Service implements the ModuleDeployer service.
type Service struct {
	deployersvc.UnimplementedModuleDeployerServer
	cfg Config
}

// New returns a Service.
func New(cfg Config) *Service { return &Service{cfg: cfg} }

// agent is the state of one stream.
type agent struct {
	*Service
	stream  grpc.BidiStreamingServer[deployer.DeployModuleResp, deployer.DeployModuleReq]
	modules nodestream.Modules
	// upstream is nil unless the peer is an upstream Tricorder agent.
	upstream *upstreamState

	mu       sync.Mutex
	requests map[string]*requestLog // guarded by mu; by module
}

// requestLog matches one module's responses to assignment generations, which the
// contract does not carry. Agents respond in order, and any extra response is an
// update on the last assignment.
type requestLog struct {
	// sent is the generation of the latest assignment.
	// answered is the generation that the latest response referred to.
	sent, answered uint64
	// pending has an entry for each request that awaits its response, oldest first. The
	// entry is 0 if the response is to be ignored.
	pending []uint64
}

// logFor returns the module's log, creating it if necessary. a.mu must be held.
func (a *agent) logFor(module string) *requestLog {
	log := a.requests[module]
	if log == nil {
		log = new(requestLog)
		a.requests[module] = log
	}
	return log
}

// matchResponse returns the generation that the module's next response refers to,
// or 0 if it should be ignored. ok is false if no request was ever sent.
func (a *agent) matchResponse(module string) (generation uint64, ok bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	log := a.requests[module]
	if log == nil {
		return 0, false
	}
	if len(log.pending) > 0 {
		log.answered, log.pending = log.pending[0], log.pending[1:]
	}
	return log.answered, true
}

// markSent records i as sent. It returns false if i needs no sending.
func (a *agent) markSent(i *commandv1.InstanceRow) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	log := a.logFor(i.GetModule())
	if i.GetState() == deployer.ModuleInstanceState_INIT || log.sent == i.GetGeneration() {
		return false
	}
	log.sent, log.pending = i.GetGeneration(), append(log.pending, i.GetGeneration())
	return true
}

// DeployModule serves one agent until its stream ends.
func (s *Service) DeployModule(stream grpc.BidiStreamingServer[deployer.DeployModuleResp, deployer.DeployModuleReq]) error {
	ctx, cancel := context.WithCancel(stream.Context())
	defer cancel()
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	caller := roles.Caller(ctx)
	if first.GetAgent() == nil {
		return errs.Errorf(codes.InvalidArgument, "the first message must identify the agent")
	}
	a := &agent{
		Service: s, stream: stream, requests: make(map[string]*requestLog),
		modules: nodestream.Modules{
			Core: s.cfg.Core, Registry: s.cfg.Registry, Stopping: s.cfg.Stopping, Node: caller.Name, Identity: caller.String(),
		},
	}
	if roles.Confined(ctx) != nil {
		return a.serveUpstream(ctx, first.GetAgent())
	}
	if name := first.GetAgent().GetNodeName(); name != caller.Name {
		return errs.Errorf(codes.PermissionDenied, "the certificate is for node %q, but the agent claims node %q", caller.Name, name).
			WithHint("set the node's name to the one in its certificate")
	}
	return a.serve(ctx)
}

// serve holds the node's module stream.
func (a *agent) serve(ctx context.Context) error {
	return a.modules.Serve(ctx, func(root *fsm.Root) error { return a.reconcile(ctx, root) }, func() error {
		r, err := a.stream.Recv()
		if err != nil {
			return err
		}
		if err := a.handleResponse(ctx, r); err != nil {
			return err
		}
		// After a reconnect, a rollout may already be waiting, and the response changes no state.
		return a.waiveCounts(ctx, a.cfg.Core.Root(), r.GetModuleId())
	})
}

// reconcile sends the committed assignments that are new to this stream.
func (a *agent) reconcile(ctx context.Context, root *fsm.Root) error {
	if a.isReplaced(root) {
		return errReplaced
	}
	for i := range root.InstancesOn(a.modules.Node) {
		if !a.markSent(i) {
			continue
		}
		if err := a.sendAssignment(ctx, root, i); err != nil {
			return err
		}
	}
	return a.answerRollouts(ctx, root)
}

// answerRollouts answers in the agent's place the requests that the contract cannot express.
func (a *agent) answerRollouts(ctx context.Context, root *fsm.Root) (err error) {
	for m := range root.Modules {
		// Only the daemon of a trivet node can check a bundle for it.
		if rollout, due := root.PendingPreflight(m.GetName(), a.modules.Node); due && a.upstream != nil {
			err = a.checkForUpstream(ctx, rollout)
		} else {
			err = a.waiveCounts(ctx, root, m.GetName())
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// waiveCounts tells a waiting rollout that the agent cannot count a module's events.
func (a *agent) waiveCounts(ctx context.Context, root *fsm.Root, name string) error {
	r := root.PendingCounts(name, a.modules.Node)
	if r == nil {
		return nil
	}
	a.mu.Lock()
	responded := a.logFor(name).answered == r.GetGeneration()
	a.mu.Unlock()
	if a.upstream == nil && !responded {
		return nil // a client that only watches must not displace the counts of the node's daemon
	}
	return a.modules.ReportCounts(ctx, &nodev1.ModuleCounts{Module: name, Generation: r.GetGeneration(), Round: r.GetRound()})
}

func (a *agent) sendAssignment(ctx context.Context, root *fsm.Root, i *commandv1.InstanceRow) (err error) {
	if a.upstream != nil {
		return a.sendUpstreamAssignment(ctx, i)
	}
	if i.GetDesiredState() != deployer.ModuleState_DEPLOYED {
		return a.stream.Send(&deployer.DeployModuleReq{ModuleId: i.GetModule(), Deploy: deployer.DeployModuleReq_UNDEPLOY})
	}
	// A trivet node also runs bundles of which the contract can carry only the name.
	m := &module.Module{Name: i.GetModule()}
	if b, ok := root.Bundle(i.GetDigest()); ok && b.GetUpstreamProblem() == "" {
		m, err = a.cfg.UpstreamModule(ctx, i.GetDigest())
		if err != nil {
			return err
		}
	}
	return a.stream.Send(&deployer.DeployModuleReq{ModuleId: i.GetModule(), Deploy: deployer.DeployModuleReq_DEPLOY, Module: m})
}

// handleResponse records the result in r, if it has one.
func (a *agent) handleResponse(ctx context.Context, r *deployer.DeployModuleResp) error {
	failed := r.GetState() == deployer.ModuleInstanceState_FAILED
	if !failed && r.GetState() != deployer.ModuleInstanceState_SUCCEEDED {
		return nil // not a final state
	}
	generation, ok := a.matchResponse(r.GetModuleId())
	if !ok {
		return errs.Errorf(codes.InvalidArgument, "unexpected response for module %q: no request was sent", r.GetModuleId())
	}
	if generation == 0 {
		return nil
	}
	result := &nodev1.ModuleResult{Module: r.GetModuleId(), Generation: generation}
	// The undeploy of an unknown module has the desired effect.
	if failed && !strings.Contains(r.GetDesc(), noRecord) {
		result.Problem = cmp.Or(r.GetDesc(), "no reason given")
	}
	return a.modules.ReportResult(ctx, result)
}
