package deployerapi

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/cluster/api/nodeapi"
	"trivet/cluster/authz"
	"trivet/cluster/engine"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/proto/tricorder/deployer"
	"trivet/proto/tricorder/module"
	"trivet/proto/tricorder/moduleebpf"
	commandv1 "trivet/proto/trivet/command/v1"
)

// Published agents differ from those of trivet's nodes: they have no certificate and no other
// stream that makes their node known; they know modules by their ids alone, and keep what they have
// when they are told another version; and to take away what they do not have is a failure to them.

// shareOfNodes is the part of all nodes that may be without a certificate, so that nobody keeps those
// out that have one.
const shareOfNodes = 2

// noRecord is what a published agent says when it is to take away what it does not have.
const noRecord = "could not find deployment record"

// published is what a stream knows of such an agent.
type published struct {
	// boot is the id of its process.
	boot string
	// fresh ones have nothing but what they were told on this stream.
	fresh bool
	// told are the modules that they were told to run on it.
	told map[string]bool
}

// arrive makes the agent's node known, or known to have another agent now. The caller calls leave
// when its stream has ended.
func (a *agent) arrive(ctx context.Context, who *deployer.Agent) (leave func(bool), err error) {
	if who.GetId() == "" || who.GetNodeName() == "" {
		return nil, errs.New(codes.InvalidArgument, "MISSING_FIELD", "the agent says neither which process it is nor on which node, or only one of them")
	}
	root, err := a.cfg.Core.Read(ctx, engine.Linearizable, 0)
	if err != nil {
		return nil, err
	}
	old, known := root.Node(a.node)
	if known && old.GetIdentity() != a.who && len(a.cfg.View.Servers(nodeapi.AttachmentID(a.node))) > 0 {
		return nil, errs.New(codes.AlreadyExists, "NODE_TAKEN", "an agent at another address is connected for node %q", who.GetNodeName()).
			WithHint("give each node a name of its own")
	}
	if most := root.EffectiveLimits().GetNodes() / shareOfNodes; !known && withoutCertificate(root) >= most {
		return nil, errs.New(codes.ResourceExhausted, fsm.ReasonLimitNodes, "there are %d nodes without certificates, which is all there may be", most).
			WithHint("remove those that will not come back: trivet node remove")
	}
	a.published = &published{boot: who.GetId(), fresh: old.GetBootId() != who.GetId(), told: make(map[string]bool)}
	if _, err := a.cfg.Core.Propose(ctx, a.who, nil, &commandv1.Command{Op: &commandv1.Command_PutNode{PutNode: &commandv1.PutNode{
		Node: &commandv1.NodeRow{Name: a.node, BootId: who.GetId(), Identity: a.who, Modules: true},
	}}}); err != nil {
		return nil, err
	}
	return a.cfg.Registry.OpenWatch(nodeapi.AttachmentID(a.node)), nil
}

func withoutCertificate(root *fsm.Root) (n uint32) {
	for row := range root.Nodes {
		if strings.HasPrefix(row.GetName(), authz.CompatNode("")) {
			n++
		}
	}
	return n
}

// isReplaced says whether the node has another agent by now. This one is told nothing more; if its
// stream ended, it would come back at once and replace the other one.
func (a *agent) isReplaced(root *fsm.Root) bool {
	row, _ := root.Node(a.node)
	return a.published != nil && row.GetBootId() != a.published.boot
}

// adapt makes an order one that a published agent does.
func (a *agent) adapt(i *commandv1.InstanceRow, req *deployer.DeployModuleReq) error {
	p, id := a.published, req.GetModuleId()
	had := p.told[id] || !p.fresh
	p.told[id] = req.GetDeploy() == deployer.DeployModuleReq_DEPLOY
	if !p.told[id] {
		return nil
	}
	switch m, err := a.cfg.Message(a.stream.Context(), i.GetDigest()); {
	case err != nil:
		// What does not compile comes back as the reason why the module does not run.
		req.Module = &module.Module{Name: id, Ebpf: &moduleebpf.Program{Code: fmt.Sprintf("#error %q\n", err)}}
	case m != nil:
		req.Module = m
	}
	if !had || i.GetState() == deployer.ModuleInstanceState_SUCCEEDED {
		return nil
	}
	a.expectFirst(id)
	return a.stream.Send(&deployer.DeployModuleReq{ModuleId: id, Deploy: deployer.DeployModuleReq_UNDEPLOY})
}

// foresee says whether the agent could run what a rollout brings, as far as that can be known: it
// cannot try without running it.
func (a *agent) foresee(rollout *commandv1.RolloutRow) error {
	ctx := a.stream.Context()
	verdict := &deployer.DeployModuleResp{ModuleId: rollout.GetId(), State: deployer.ModuleInstanceState_SUCCEEDED}
	switch m, err := a.cfg.Message(ctx, rollout.GetToDigest()); {
	case err != nil:
		verdict.State, verdict.Desc = deployer.ModuleInstanceState_FAILED, err.Error()
	case m == nil:
		verdict.State, verdict.Desc = deployer.ModuleInstanceState_FAILED, "the bundle has no published module for this agent"
	}
	_, err := a.cfg.Core.Propose(ctx, a.who, nil, checked(a.node, verdict))
	return unlessOvertaken(err)
}

// expectFirst notes that an answer which nobody needs comes before that to the last order.
func (a *agent) expectFirst(module string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	o := a.of(module)
	o.open = slices.Insert(o.open, max(len(o.open)-1, 0), 0)
}

// stateOf is what an agent's answer means.
func (a *agent) stateOf(r *deployer.DeployModuleResp) deployer.ModuleInstanceState {
	if a.published != nil && strings.Contains(r.GetDesc(), noRecord) {
		return deployer.ModuleInstanceState_SUCCEEDED
	}
	return r.GetState()
}
