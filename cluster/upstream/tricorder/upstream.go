//go:build linux

package tricorder

import (
	"context"
	"errors"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/actors"
	"trivet/cluster/auth/roles"
	"trivet/cluster/catalog"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/nodestream"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
	"trivet/internal/timing/retry"
	"trivet/proto/tricorder/deployer"
	"trivet/proto/tricorder/module"
	commandv1 "trivet/proto/trivet/command/v1"
	nodev1 "trivet/proto/trivet/node/v1"
)

// Upstream Tricorder agents differ from trivet nodes in these ways:
//   - They have no certificate and no control stream that registers their node.
//   - They ignore a new version of a module that they already run.
//   - They report an error when asked to undeploy an unknown module.
//   - They cannot check a module without running it, or count its events.
//   - They insert rows into a table that they expect to exist.
//   - They open ReportProcess only after DeployModule, and never again by itself.

const (
	// An agent has collectorTimeout to open ReportProcess. The stream is then checked at
	// intervals of collectorPoll.
	collectorTimeout, collectorPoll = time.Minute, time.Second
	// noRecord is the upstream agent's error for undeploying an unknown module.
	noRecord = "could not find deployment record"
	// noDatabase is the reason why upstream agents are skipped without [Config.Database].
	noDatabase = "the servers have no database in which to create tables for upstream Tricorder agents; set tricorder.postgres"
)

var (
	errReplaced      = errs.Errorf(codes.Aborted, "the agent was replaced by another one, or its pod has ended")
	errCollectorLost = errs.Errorf(codes.Unavailable, "the agent has no ReportProcess stream; reconnect to open both streams")
)

// upstreamState is the per-stream state of an upstream agent.
type upstreamState struct {
	// boot identifies the agent process.
	boot string
	// fresh is set for a process that is known to be new, which runs only modules sent on
	// this stream.
	fresh bool
	// deployed holds the modules that this stream has deployed.
	deployed map[string]bool
}

// serveUpstream serves an upstream agent.
func (a *agent) serveUpstream(ctx context.Context, info *deployer.Agent) error {
	a.modules.Node = roles.UpstreamNode(info.GetNodeName())
	if info.GetId() == "" || info.GetNodeName() == "" {
		return errs.Errorf(codes.InvalidArgument, "agent ID and node name are required")
	}
	ctx, err := AdmitUpstreamAgent(ctx, a.cfg.Catalog, info.GetNodeName())
	if err != nil {
		return err
	}
	if err := a.registerUpstreamNode(ctx, info); err != nil {
		return err
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	go func() {
		defer panics.Recover(cancel)
		a.watchCollector(ctx, cancel)
	}()
	closeWatch := a.cfg.Registry.OpenWatch(actors.ControlStreamID(a.modules.Node))
	err = panics.Try(func() error { return a.serve(ctx) })
	closeWatch(false)
	if errors.Is(err, errReplaced) {
		return a.standBy(a.stream.Context())
	}
	return err
}

// registerUpstreamNode registers the agent's node, replacing any previous agent.
func (a *agent) registerUpstreamNode(ctx context.Context, info *deployer.Agent) error {
	// This waits for a catalog that is loading. Agents do not depend on Kubernetes being up.
	_ = a.cfg.Catalog.Ready(ctx)
	root, err := a.cfg.Core.Read(ctx, engine.Linearizable, 0)
	if err != nil {
		return err
	}
	old, known := root.Node(a.modules.Node)
	pod, found := catalog.FindPod(a.cfg.Catalog, info.GetNodeName(), info.GetPodId())
	samePod := old.GetUpstreamAgent().GetPodUid() == info.GetPodId()
	foundBefore := samePod && old.GetUpstreamAgent().GetPodFound()
	occupied := known && old.GetIdentity() != a.modules.Identity && len(a.cfg.View.Servers(actors.ControlStreamID(a.modules.Node))) > 0
	switch {
	case foundBefore && !found && old.GetUpstreamAgent().GetTerminated():
		return errs.Errorf(codes.FailedPrecondition, "Kubernetes no longer has the agent's pod %q", info.GetPodId())
	case occupied && (samePod || !found || !a.succeeds(pod, old.GetUpstreamAgent())):
		return errs.Errorf(codes.AlreadyExists,
			"node %q already has an agent connected from another address; give each node a unique name", info.GetNodeName())
	}
	upstream := &commandv1.UpstreamAgent{PodUid: info.GetPodId(), PodFound: found || foundBefore}
	if a.cfg.Database == nil {
		upstream.Problem = noDatabase
	}
	// The agent of an unknown node may have run modules before the node was removed.
	a.upstream = &upstreamState{boot: info.GetId(), fresh: known && old.GetBootId() != info.GetId(), deployed: make(map[string]bool)}
	_, err = a.cfg.Core.Propose(ctx, a.modules.Identity, nil, &commandv1.Command{Op: &commandv1.Command_PutNode{PutNode: &commandv1.PutNode{
		Node: &commandv1.NodeRow{
			Name:          a.modules.Node,
			BootId:        info.GetId(),
			Identity:      a.modules.Identity,
			Modules:       true,
			UpstreamAgent: upstream,
			Labels:        map[string]string{"agent": "tricorder"},
		},
	}}})
	if err != nil {
		return err
	}
	// An older state would make the agent appear to have been replaced.
	_, err = a.cfg.Core.Read(ctx, engine.Linearizable, 0)
	return err
}

// succeeds reports whether Kubernetes runs pod in the place of an agent's pod.
func (a *agent) succeeds(pod catalog.Placement, old *commandv1.UpstreamAgent) bool {
	previous, exists := catalog.FindPod(a.cfg.Catalog, pod.Pod.GetNode(), old.GetPodUid())
	if !exists {
		return old.GetPodFound()
	}
	// During an update, a DaemonSet may run both pods.
	return previous.Key == pod.Key || previous.Pod.GetPhase() == commandv1.PodPhase_POD_PHASE_TERMINATING
}

// isReplaced reports whether an upstream agent no longer stands for its node.
func (a *agent) isReplaced(root *fsm.Root) bool {
	row, _ := root.Node(a.modules.Node)
	return a.upstream != nil && (row.GetBootId() != a.upstream.boot || row.GetUpstreamAgent().GetTerminated())
}

// standBy keeps the stream of a replaced agent idle while its successor is present.
// Ending it sooner would make the agent reconnect and take the node back.
func (a *agent) standBy(ctx context.Context) error {
	root := a.cfg.Core.Root()
	for cur := a.cfg.Core.WatchFrom(root); ; root = cur.Next().Root {
		if row, _ := root.Node(a.modules.Node); !row.GetModules() || row.GetModulesAbsent() {
			return errReplaced
		}
		select {
		case <-cur.Wait():
		case <-ctx.Done():
			return ctx.Err()
		case <-a.cfg.Stopping:
			return nodestream.ErrStopping
		}
	}
}

// watchCollector calls end once the agent is without a ReportProcess stream. That stream
// has its own connection, so it may lead to a server that stops while this one stays.
func (a *agent) watchCollector(ctx context.Context, end context.CancelCauseFunc) {
	defer end(errCollectorLost)
	id := AttachmentID(a.modules.Node)
	opening, cancel := context.WithTimeout(ctx, collectorTimeout)
	defer cancel()
	err := a.cfg.View.WaitStream(opening, id)
	// Waiting for the end likewise would wake every agent for each change of any session.
	for hadOwn := false; err == nil && len(a.cfg.View.Servers(id)) > 0; {
		hasOwn := HasStreamFrom(a.cfg.View, a.modules.Node, a.modules.Identity)
		if hadOwn && !hasOwn {
			return // the remaining streams belong to other callers
		}
		hadOwn = hasOwn
		err = retry.Sleep(ctx, collectorPoll)
	}
}

// prepareModule returns a bundle's module for an upstream agent, once its table exists.
func (a *agent) prepareModule(ctx context.Context, digest string) (*module.Module, error) {
	if a.cfg.Database == nil {
		return nil, errors.New(noDatabase)
	}
	m, err := a.cfg.UpstreamModule(ctx, digest)
	if err != nil {
		return nil, err
	}
	m.Wasm.OutputSchema, err = a.cfg.Database.CreateTable(ctx, m.GetWasm().GetOutputSchema())
	return m, err
}

// sendUpstreamAssignment sends an assignment, after an undeploy if the agent may be running
// another version.
func (a *agent) sendUpstreamAssignment(ctx context.Context, i *commandv1.InstanceRow) error {
	p, id := a.upstream, i.GetModule()
	undeploy := &deployer.DeployModuleReq{ModuleId: id, Deploy: deployer.DeployModuleReq_UNDEPLOY}
	if i.GetDesiredState() != deployer.ModuleState_DEPLOYED {
		delete(p.deployed, id)
		return a.stream.Send(undeploy)
	}
	m, err := a.prepareModule(ctx, i.GetDigest())
	if err != nil {
		return a.failAssignment(ctx, i, err)
	}
	mayBeRunning := p.deployed[id] || !p.fresh
	p.deployed[id] = true
	// An instance that has succeeded runs this very version, and an undeploy would interrupt it.
	if mayBeRunning && i.GetState() != deployer.ModuleInstanceState_SUCCEEDED {
		a.ignoreNextResponse(id)
		if err := a.stream.Send(undeploy); err != nil {
			return err
		}
	}
	return a.stream.Send(&deployer.DeployModuleReq{ModuleId: id, Deploy: deployer.DeployModuleReq_DEPLOY, Module: m})
}

// failAssignment records why the latest assignment cannot be sent. The agent keeps
// its current version of the module.
func (a *agent) failAssignment(ctx context.Context, i *commandv1.InstanceRow, cause error) error {
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	// No response will come for a request that is not sent.
	a.mu.Lock()
	log := a.logFor(i.GetModule())
	log.pending = slices.DeleteFunc(log.pending, func(generation uint64) bool { return generation == i.GetGeneration() })
	a.mu.Unlock()
	if i.GetState() == deployer.ModuleInstanceState_SUCCEEDED {
		// The agent has only reconnected. It goes on writing when the database is back.
		a.cfg.Logger.Warn("cannot check the table of a running module", "node", a.modules.Node, "module", i.GetModule(), "err", cause)
		return nil
	}
	return a.modules.ReportResult(ctx, &nodev1.ModuleResult{Module: i.GetModule(), Generation: i.GetGeneration(), Problem: cause.Error()})
}

// checkForUpstream does a pre-flight check without contacting the agent. It passes
// if the module's table is ready.
func (a *agent) checkForUpstream(ctx context.Context, rollout *commandv1.RolloutRow) error {
	result := &nodev1.PreflightResult{Rollout: rollout.GetId()}
	if _, err := a.prepareModule(ctx, rollout.GetToDigest()); err != nil {
		result.Problem = err.Error()
	}
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return a.modules.ReportPreflight(ctx, result)
}

// ignoreNextResponse discards the response to the undeploy that precedes the latest
// assignment.
func (a *agent) ignoreNextResponse(module string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	log := a.logFor(module)
	log.pending = slices.Insert(log.pending, max(len(log.pending)-1, 0), 0)
}
