//go:build linux

package nodeapi

import (
	"cmp"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/cluster/auth/roles"
	"trivet/cluster/nodestream"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/proto/tricorder/deployer"
	modulev1 "trivet/proto/trivet/module/v1"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/proto/trivet/node/v1/nodesvc"
)

// SyncModules serves the module stream of one node.
func (s *Service) SyncModules(stream nodesvc.NodeControl_SyncModulesServer) error {
	ctx := stream.Context()
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	if first.GetHello() == nil {
		return errs.Errorf(codes.InvalidArgument, "first report must contain a hello")
	}
	if err := s.catchUp(ctx, first.GetHello().GetHighest()); err != nil {
		return err
	}
	caller := roles.Caller(ctx)
	modules := nodestream.Modules{
		Core: s.cfg.Core, Registry: s.cfg.Registry, Stopping: s.cfg.Stopping, Node: caller.Name, Identity: caller.String(),
		Pong: func() error { return stream.Send(new(nodev1.DesiredModules)) },
	}
	var sent *nodev1.DesiredModules
	send := func(root *fsm.Root) error {
		state := describeModules(root, caller.Name)
		if !first.GetHello().GetKnowsScopes() {
			spoilScoped(state)
		}
		state.Fence = sent.GetFence()
		// A new fence alone is no change, except for its epoch, which the node stores with its rows.
		if proto.Equal(state, sent) && sent.GetFence().GetRestoreEpoch() == root.Meta().GetRestoreEpoch() {
			return nil
		}
		state.Fence, sent = fenceOf(root), state
		return stream.Send(state)
	}
	return modules.Serve(ctx, send, func() error {
		msg, err := stream.Recv()
		switch r := msg.GetReport().(type) {
		case *nodev1.ModuleReport_Result:
			return modules.ReportResult(ctx, r.Result)
		case *nodev1.ModuleReport_Preflight:
			return modules.ReportPreflight(ctx, r.Preflight)
		case *nodev1.ModuleReport_Counts:
			return modules.ReportCounts(ctx, r.Counts)
		}
		return cmp.Or(err, nodestream.ErrPing)
	})
}

// describeModules returns the desired state of a node's modules without its fence.
func describeModules(root *fsm.Root, node string) *nodev1.DesiredModules {
	out := &nodev1.DesiredModules{Lineage: root.Lineage(), Modules: make(map[string]*nodev1.DesiredModule)}
	_, registered := root.Node(node)
	for row := range root.Modules {
		name := row.GetName()
		instance, exists := root.Instance(name, node)
		_, due := root.PendingAssignment(name, node)
		// The selector cannot be evaluated until the node has registered its labels.
		undecided := !registered && row.GetState() == deployer.ModuleState_DEPLOYED
		m := &nodev1.DesiredModule{
			CreateRevision: row.GetCreateRevision(),
			Assigned:       exists || due || undecided,
			CountsRound:    root.PendingCounts(name, node).GetRound(),
			EndsAt:         root.EndOf(row),
		}
		if exists && instance.GetState() != deployer.ModuleInstanceState_INIT {
			m.Assignment = &nodev1.ModuleAssignment{Generation: instance.GetGeneration()}
			if instance.GetDesiredState() == deployer.ModuleState_DEPLOYED {
				m.Assignment.Digest, m.Assignment.Scope = instance.GetDigest(), instance.GetScope()
			}
		}
		if rollout, waiting := root.PendingPreflight(name, node); waiting {
			m.Preflight = &nodev1.Preflight{Rollout: rollout.GetId(), Digest: rollout.GetToDigest(), Scope: rollout.GetScope()}
		}
		out.Modules[name] = m
	}
	for row := range root.Questions {
		if slices.Contains(row.GetNodes(), node) {
			out.Questions = append(out.Questions, &modulev1.Question{
				Id: row.GetId(), Module: row.GetModule(), Params: row.GetParams(), Scope: row.GetScope(),
			})
		}
	}
	return out
}

// spoilScoped makes a node of the last release fail the bundles that have a scope, which it would ignore.
func spoilScoped(state *nodev1.DesiredModules) {
	const digest = "(withheld: upgrade this node to limit a module to a scope)"
	for _, m := range state.GetModules() {
		if m.GetAssignment().GetScope() != nil {
			m.Assignment.Digest = digest
		}
		if m.GetPreflight().GetScope() != nil {
			m.Preflight.Digest = digest
		}
	}
}
