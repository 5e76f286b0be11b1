//go:build linux

package operatorapi

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/actors"
	"trivet/cluster/auth/grants"
	"trivet/cluster/auth/roles"
	"trivet/cluster/catalog"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/relay"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/ticket"
	"trivet/internal/auth/view"
	"trivet/internal/errs"
	"trivet/proto/tricorder/deployer"
	commandv1 "trivet/proto/trivet/command/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// ListNodes lists registered nodes, connected or not. A client sees the nodes that run pods
// of its namespaces.
func (s *Service) ListNodes(ctx context.Context, req *operatorv1.ListNodesRequest) (*operatorv1.ListNodesResponse, error) {
	root, err := s.read(ctx)
	if err != nil {
		return nil, err
	}
	forObserver := req.GetRows() != nil && roles.Caller(ctx).Role == pki.RoleClient
	if forObserver {
		return s.listRowNodes(ctx, root, req)
	}
	visible, err := s.listScope(ctx, "")
	if err != nil {
		return nil, err
	}
	var isWanted func(namespace string) bool
	if wanted := req.GetRows().GetNamespace(); wanted != "" {
		isWanted = func(namespace string) bool { return namespace == wanted }
	}
	out := &operatorv1.ListNodesResponse{Revision: root.Revision(), RemovedNodes: s.listRemovedNodes(root, req, isWanted)}
	out.Nodes, out.NextPageToken, err = paginate(root.Nodes, req.GetPage(), (*commandv1.NodeRow).GetName,
		func(row *commandv1.NodeRow) (*operatorv1.Node, bool) {
			n := toNode(row)
			s.fillConnection(n)
			if agent := row.GetUpstreamAgent(); agent != nil {
				n.UpstreamAgent = toUpstreamAgent(agent, n.Connected)
			} else {
				n.Modules = row.GetModules() || s.hasModules(root, row.GetName())
			}
			workloads := make(map[catalog.Key]bool)
			for _, p := range s.cfg.Catalog.PodsOn(row.GetName()) {
				if !visible(p.Namespace) {
					continue
				}
				n.Pods++
				workloads[p.Key] = true
			}
			n.Workloads = uint32(len(workloads))
			return n, roles.Caller(ctx).Role != pki.RoleClient || n.Pods > 0 || visible("")
		})
	return out, err
}

// listRowNodes lists the nodes that may have rows for a client, with only the fields that
// reading them takes.
func (s *Service) listRowNodes(
	ctx context.Context, root *fsm.Root, req *operatorv1.ListNodesRequest,
) (*operatorv1.ListNodesResponse, error) {
	wanted := req.GetRows().GetNamespace()
	v, err := s.cfg.Access.RequireView(ctx, grants.Caller(ctx), wanted, req.GetRows().GetWorkload())
	if err != nil {
		return nil, err
	}
	if err := s.cfg.Catalog.Ready(ctx); err != nil {
		return nil, err // a missing node would look like one without rows
	}
	isWanted := func(namespace string) bool {
		return cmp.Or(wanted, namespace) == namespace && view.ShowsSome(v, namespace)
	}
	hasPods := false
	out := &operatorv1.ListNodesResponse{Revision: root.Revision(), RemovedNodes: s.listRemovedNodes(root, req, isWanted)}
	out.Nodes, out.NextPageToken, err = paginate(root.Nodes, req.GetPage(), (*commandv1.NodeRow).GetName,
		func(row *commandv1.NodeRow) (*operatorv1.Node, bool) {
			name := row.GetName()
			if row.GetUpstreamAgent() != nil || !catalog.MayHaveRows(s.cfg.Catalog, row, isWanted) {
				return nil, false
			}
			hasPods = true
			n := &operatorv1.Node{Name: name, Modules: true}
			s.fillConnection(n)
			return n, row.GetModules() || s.hasModules(root, name)
		})
	switch {
	case err != nil || len(out.GetNodes()) > 0 || req.GetPage().GetToken() != "":
		return out, err
	case hasPods:
		return nil, errs.New(codes.NotFound, "NO_MODULES", "modules are disabled on the nodes that run your pods").
			WithHint("an administrator can set modules.enabled to true, in the chart or in the nodes' configuration")
	}
	return nil, s.explainNoRowNodes(root, wanted, isWanted, out.GetRemovedNodes())
}

// explainNoRowNodes says why no registered node has had a pod of the namespaces that isWanted selects.
// wanted is their only name, or empty.
func (s *Service) explainNoRowNodes(
	root *fsm.Root, wanted string, isWanted func(namespace string) bool, removed []*operatorv1.RemovedNode,
) error {
	for _, key := range s.cfg.Catalog.Select(isWanted) {
		w, _ := s.cfg.Catalog.Get(key.Namespace, key.Name)
		if err := (catalog.Coverage{Root: root, Catalog: s.cfg.Catalog}).CheckPods(w.GetPods()); err != nil {
			return err
		}
	}
	problem := "no node runs a pod of " + cmp.Or(wanted, "the namespaces that you observe")
	if slices.ContainsFunc(removed, func(n *operatorv1.RemovedNode) bool { return n.GetName() != "" }) {
		problem += "; those that did have been removed, and their rows with them"
	}
	return errs.Errorf(codes.NotFound, "%s", problem).WithHint("run `trivet list -A` to see your workloads")
}

// listRemovedNodes returns the removed_nodes of the response to req. isWanted selects namespaces. If it is nil,
// the rows of processes outside all pods count too.
func (s *Service) listRemovedNodes(
	root *fsm.Root, req *operatorv1.ListNodesRequest, isWanted func(namespace string) bool,
) (removed []*operatorv1.RemovedNode) {
	if req.GetRows() == nil || req.GetPage().GetToken() != "" {
		return nil
	}
	for row := range root.RemovedNodes {
		start, end := max(row.GetStart(), time.Now().UnixNano()-row.GetRowRetention()), row.GetEnd()
		if isWanted != nil && row.GetName() != "" {
			// An autoscaler empties a node some minutes before it removes it.
			end = min(end, catalog.LastHosted(s.cfg.Catalog, row, isWanted))
		}
		if start <= end {
			removed = append(removed, &operatorv1.RemovedNode{
				Name: row.GetName(), StartTime: toTimestamp(start), EndTime: toTimestamp(end), Modules: row.GetModules(),
			})
		}
	}
	return removed
}

func toUpstreamAgent(agent *commandv1.UpstreamAgent, connected bool) *operatorv1.UpstreamAgent {
	state := deployer.AgentState_OFFLINE
	switch {
	case agent.GetTerminated():
		state = deployer.AgentState_TERMINATED
	case connected:
		state = deployer.AgentState_ONLINE
	}
	return &operatorv1.UpstreamAgent{State: state, PodUid: agent.GetPodUid()}
}

// hasModules reports whether a node has module instances or serves module rows
// through the relay.
func (s *Service) hasModules(root *fsm.Root, node string) bool {
	for range root.InstancesOn(node) {
		return true
	}
	return len(s.cfg.View.Servers(relay.PresenceID(ticket.RowsEndpoint(node)))) > 0
}

// RemoveNode deregisters a node. It rejects a connected node, which would register
// again immediately.
func (s *Service) RemoveNode(ctx context.Context, req *operatorv1.RemoveNodeRequest) (*operatorv1.RemoveNodeResponse, error) {
	root, err := s.cfg.Core.Read(ctx, engine.Linearizable, 0)
	if err != nil {
		return nil, err
	}
	if _, ok := root.Node(req.GetName()); !ok {
		return nil, errs.Errorf(codes.NotFound, "node %q not found", req.GetName()).WithHint("run `trivet admin node list` to list nodes")
	}
	if s.isConnected(req.GetName()) {
		return nil, errs.Errorf(codes.FailedPrecondition, "node %q is connected", req.GetName()).WithHint("stop the node first")
	}
	_, err = s.propose(ctx, &commandv1.Command{Op: &commandv1.Command_RemoveNode{RemoveNode: &commandv1.RemoveNode{Name: req.GetName()}}})
	return new(operatorv1.RemoveNodeResponse), err
}

// DrainNode takes a node out of service or returns it. It does not wait for the node.
func (s *Service) DrainNode(ctx context.Context, req *operatorv1.DrainNodeRequest) (*operatorv1.DrainNodeResponse, error) {
	if strings.HasPrefix(req.GetName(), roles.UpstreamNode("")) {
		return nil, errs.Errorf(codes.InvalidArgument, "%q is a Tricorder agent, which cannot be drained", req.GetName()).
			WithHint("stop the agent")
	}
	op := &commandv1.DrainNode{Name: req.GetName(), Grace: int64(req.GetGrace().AsDuration()), Undo: req.GetUndo()}
	_, err := s.propose(ctx, &commandv1.Command{Op: &commandv1.Command_DrainNode{DrainNode: op}})
	return new(operatorv1.DrainNodeResponse), err
}

// listInterceptNodes returns the registered nodes of an intercept's workload.
func listInterceptNodes(root *fsm.Root, row *commandv1.InterceptRow) (nodes []string) {
	w, _ := root.Workload(row.GetSpec().GetNamespace(), row.GetSpec().GetWorkload())
	for _, pod := range w.GetPods() {
		if _, ok := root.Node(pod.GetNode()); ok {
			nodes = append(nodes, pod.GetNode())
		}
	}
	return slices.Compact(nodes) // the pods are sorted by node
}

// awaitNodes waits for nodes to acknowledge revision, and returns the nodes that did not.
func (s *Service) awaitNodes(ctx context.Context, nodes []string, revision uint64) []string {
	timeout := confirmTimeout
	if deadline, ok := ctx.Deadline(); ok {
		timeout = min(timeout, time.Until(deadline)/2) // the caller must learn that the write succeeded
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return slices.DeleteFunc(nodes, func(node string) bool {
		return s.cfg.View.WaitRevision(ctx, actors.ControlStreamID(node), revision) == nil
	})
}

// isConnected reports whether any server holds a node's control stream.
func (s *Service) isConnected(node string) bool {
	return len(s.cfg.View.Servers(actors.ControlStreamID(node))) > 0
}

// fillConnection sets the fields of n that say whether it is connected.
func (s *Service) fillConnection(n *operatorv1.Node) {
	n.Connected = s.isConnected(n.GetName())
	n.ConnectionUnknown = !n.GetConnected() && s.isLeaderless()
}

// isLeaderless reports whether isConnected can be false for a healthy node, whose control stream begins with a write.
func (s *Service) isLeaderless() bool { return s.cfg.Monitor.Decide().Leader == "" }

func toNode(row *commandv1.NodeRow) *operatorv1.Node {
	var drain *operatorv1.NodeDrain
	if d := row.GetDrain(); d != nil {
		drain = &operatorv1.NodeDrain{Complete: d.GetComplete(), Forced: d.GetForced()}
	}
	return &operatorv1.Node{
		Name: row.GetName(), Version: row.GetVersion(), StealBackend: row.GetStealBackend(), MissingFeatures: row.GetMissingFeatures(),
		Kernel: row.GetKernel(), BootId: row.GetBootId(), ReportedAt: toTimestamp(row.GetReportedAt()),
		CarrierAddress: row.GetCarrierAddress(), Drain: drain,
	}
}
