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
// see upstream.go.
package tricorder

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/actors"
	"trivet/cluster/auth/roles"
	"trivet/cluster/catalog"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/presence"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/internal/runtime/panics"
	"trivet/proto/tricorder/deployer"
	"trivet/proto/tricorder/deployersvc"
	"trivet/proto/tricorder/module"
	"trivet/proto/tricorder/moduleebpf"
	"trivet/proto/tricorder/moduletype"
	commandv1 "trivet/proto/trivet/command/v1"
)

// busyRetryDelay is the pause before resending requests that a busy node rejected.
const busyRetryDelay = time.Second

// Core is the part of the engine that the service uses.
type Core interface {
	Propose(ctx context.Context, identity string, req *engine.Request, cmd *commandv1.Command) (*commandv1.Result, error)
	Read(ctx context.Context, level engine.Level, seen uint64) (*fsm.Root, error)
	Root() *fsm.Root
	WatchFrom(root *fsm.Root) *fsm.Cursor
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
	stream         grpc.BidiStreamingServer[deployer.DeployModuleResp, deployer.DeployModuleReq]
	node, identity string
	// upstream is nil unless the peer is an upstream Tricorder agent.
	upstream *upstreamState
	// busy is signaled when the node rejects a request for lack of mailbox space.
	busy chan struct{}
	// inventory is the last one sent. Only sendLoop accesses it.
	inventory *modbundle.Inventory
	// countRequests holds the latest request for counts by module. Only sendLoop accesses it.
	countRequests map[string]*commandv1.ReportCounts

	mu         sync.Mutex
	requests   map[string]*requestLog // guarded by mu; by module
	preflights map[string]bool        // guarded by mu; by rollout ID, true once answered
}

// requestLog matches one module's responses to assignment generations, which the
// contract does not carry. Agents respond in order, and any extra response is an
// update on the last assignment.
type requestLog struct {
	// sent is the generation of the latest assignment, or 0 if that must be sent again.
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
		Service: s, stream: stream, node: caller.Name, identity: caller.String(),
		requests: make(map[string]*requestLog), preflights: make(map[string]bool), busy: make(chan struct{}, 1),
		countRequests: make(map[string]*commandv1.ReportCounts),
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
	closeStream := a.cfg.Registry.OpenOwner(actors.ModuleStreamID(a.node))
	defer closeStream(false)
	recvErr := make(chan error, 1)
	go func() { recvErr <- a.recvResults(ctx) }()
	return a.sendLoop(ctx, recvErr)
}

var errStopping = errs.Errorf(codes.Unavailable, "this server is shutting down").WithHint("reconnect to another server")

// sendLoop keeps the agent up to date until the stream ends or the server stops.
func (a *agent) sendLoop(ctx context.Context, recvErr <-chan error) error {
	root := a.cfg.Core.Root()
	cur := a.cfg.Core.WatchFrom(root)
	var resend <-chan time.Time
	for {
		if err := a.reconcile(ctx, root); err != nil {
			return err
		}
		for changed := false; !changed; {
			select {
			case err := <-recvErr:
				return err
			case <-cur.WaitFor(func(_ *fsm.Root, e fsm.Event) bool { return affectsModules(e) }):
			case <-a.busy:
				// Further rejections do not postpone a resend that is already scheduled.
				if resend == nil {
					resend = time.After(busyRetryDelay)
				}
			case <-resend:
				resend, changed = nil, true
			case <-ctx.Done():
				return context.Cause(ctx)
			case <-a.cfg.Stopping:
				return errStopping
			}
			batch := cur.Next()
			root = batch.Root
			changed = changed || batch.Resync || slices.ContainsFunc(batch.Events, affectsModules)
		}
	}
}

// reconcile brings the agent up to date with root.
func (a *agent) reconcile(ctx context.Context, root *fsm.Root) error {
	if a.isReplaced(root) {
		return errReplaced
	}
	if err := a.proposeAssignments(ctx, root); err != nil {
		return err
	}
	if err := a.sendInventory(root); err != nil {
		return err
	}
	if err := a.sendAssignments(ctx, root); err != nil {
		return err
	}
	if err := a.sendPreflights(ctx, root); err != nil {
		return err
	}
	return a.requestCounts(ctx, root)
}

func affectsModules(e fsm.Event) bool {
	return e.Table == fsm.TableModules || e.Table == fsm.TableInstances || e.Table == fsm.TableRollouts || e.Table == fsm.TableNodes
}

// proposeAssignments reconciles the node with each module's desired state. This
// covers late joiners, retries, undeploys and reverts; a new version is assigned by
// the rollout's actor.
func (a *agent) proposeAssignments(ctx context.Context, root *fsm.Root) error {
	if _, ok := root.Node(a.node); !ok {
		return nil // the node has not registered yet
	}
	for m := range root.Modules {
		digest, due := root.PendingAssignment(m.GetName(), a.node)
		if !due {
			continue
		}
		op := &commandv1.AssignInstances{
			Module: m.GetName(), Generation: m.GetGeneration(), Digest: digest, Nodes: []string{a.node},
		}
		_, err := a.cfg.Core.Propose(ctx, "", nil, &commandv1.Command{Op: &commandv1.Command_AssignInstances{AssignInstances: op}})
		switch errs.Code(err) {
		case codes.OK:
		case codes.Aborted, codes.FailedPrecondition, codes.NotFound:
			// The desired state has changed, which triggers another pass.
			a.cfg.Logger.Debug("module assignment superseded", "node", a.node, "module", m.GetName(), "err", err)
		default:
			return err
		}
	}
	return nil
}

// sendAssignments sends the committed assignments that are new to this stream.
func (a *agent) sendAssignments(ctx context.Context, root *fsm.Root) error {
	for i := range root.InstancesOn(a.node) {
		if !a.markSent(i) {
			continue
		}
		if err := a.sendAssignment(ctx, root, i); err != nil {
			return err
		}
	}
	return nil
}

func (a *agent) sendAssignment(ctx context.Context, root *fsm.Root, i *commandv1.InstanceRow) error {
	if a.upstream != nil {
		return a.sendUpstreamAssignment(ctx, i)
	}
	req, err := assignmentRequest(root, i)
	if err != nil {
		return err
	}
	return a.stream.Send(req)
}

// assignmentRequest converts an instance to a Tricorder request.
func assignmentRequest(root *fsm.Root, i *commandv1.InstanceRow) (*deployer.DeployModuleReq, error) {
	if i.GetDesiredState() != deployer.ModuleState_DEPLOYED {
		return &deployer.DeployModuleReq{ModuleId: i.GetModule(), Deploy: deployer.DeployModuleReq_UNDEPLOY}, nil
	}
	return bundleRequest(root, i.GetModule(), i.GetModule(), i.GetDigest(), modbundle.Assignment{Generation: i.GetGeneration()})
}

// bundleRequest returns a request that refers to a bundle. The response carries id.
func bundleRequest(root *fsm.Root, id, name, digest string, assignment modbundle.Assignment) (*deployer.DeployModuleReq, error) {
	var err error
	assignment.Digest, err = modbundle.ParseDigest(digest)
	if err != nil {
		return nil, err
	}
	b, _ := root.Bundle(digest)
	assignment.Size = int64(b.GetSize())
	// Revisions are comparable only within a restore epoch.
	assignment.Term, assignment.Revision = root.Meta().GetRestoreEpoch(), assignment.Generation
	return &deployer.DeployModuleReq{
		ModuleId: id, Deploy: deployer.DeployModuleReq_DEPLOY,
		Module: &module.Module{Name: name, Ebpf: &moduleebpf.Program{Fmt: moduletype.Format_BINARY, Code: assignment.String()}},
	}, nil
}

// recvResults commits the agent's responses until the stream ends.
func (a *agent) recvResults(ctx context.Context) (err error) {
	defer panics.RecoverTo(&err)
	for {
		r, err := a.stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		if state := r.GetState(); state != deployer.ModuleInstanceState_SUCCEEDED && state != deployer.ModuleInstanceState_FAILED {
			continue // not a final state
		}
		cmd, err := a.handleResponse(r)
		if err != nil {
			return err
		}
		if cmd == nil {
			continue
		}
		_, err = a.cfg.Core.Propose(ctx, a.identity, nil, cmd)
		if err := ignoreStale(err); err != nil {
			return err
		}
	}
}

// ignoreStale returns nil if err only means that a result arrived too late.
func ignoreStale(err error) error {
	switch errs.Code(err) {
	case codes.Aborted, codes.NotFound, codes.InvalidArgument:
		return nil
	}
	return err
}

// handleResponse returns the command that records r, or nil if there is none.
func (a *agent) handleResponse(r *deployer.DeployModuleResp) (*commandv1.Command, error) {
	if a.upstream == nil && r.GetModuleId() == modbundle.CountsID {
		return a.parseCounts(r)
	}
	busy := a.upstream == nil && strings.HasPrefix(r.GetDesc(), modbundle.BusyPrefix)
	if a.finishPreflight(r.GetModuleId()) {
		if busy {
			a.scheduleResend(r.GetModuleId(), 0)
			return nil, nil
		}
		return preflightCommand(a.node, r), nil
	}
	generation, ok := a.matchResponse(r.GetModuleId())
	if !ok {
		return nil, errs.Errorf(codes.InvalidArgument, "unexpected response for module %q: no request was sent", r.GetModuleId())
	}
	if busy {
		a.scheduleResend(r.GetModuleId(), generation)
	}
	if busy || generation == 0 {
		return nil, nil
	}
	return &commandv1.Command{Op: &commandv1.Command_ReportInstance{ReportInstance: &commandv1.ReportInstance{
		Module: r.GetModuleId(), Node: a.node, Generation: generation, State: a.stateOf(r), Message: r.GetDesc(),
	}}}, nil
}

// scheduleResend marks a request as unsent and wakes the send loop. The id is a
// module name or, for a pre-flight check, a rollout ID. If the node stays busy,
// the module's actor eventually times the request out.
func (a *agent) scheduleResend(id string, generation uint64) {
	a.cfg.Logger.Debug("node is busy; resending module request", "node", a.node, "id", id)
	a.mu.Lock()
	defer a.mu.Unlock()
	delete(a.preflights, id)
	// A newer assignment that is already on its way makes the rejected one obsolete.
	if log := a.requests[id]; log != nil && log.sent == generation {
		log.sent = 0
	}
	select {
	case a.busy <- struct{}{}:
	default:
	}
}
