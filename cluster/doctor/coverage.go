//go:build linux

package doctor

import (
	"cmp"
	"maps"
	"slices"

	"trivet/cluster/catalog"
	"trivet/fsm"
	"trivet/internal/errs"
	commandv1 "trivet/proto/trivet/command/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// A bareNode is a Kubernetes node that should run trivet, and has never registered or cannot work.
type bareNode struct {
	name string
	// runtime is as in [catalog.Catalog.RuntimeOf].
	runtime string
	pods    int
}

// An unservedWorkload has running pods that trivet cannot serve, on other nodes than the bare ones.
type unservedWorkload struct {
	pods int
	// cause explains one of them.
	cause *errs.Error
}

// listBareNodes returns those of the selected nodes that are bare.
func listBareNodes(c catalog.Coverage, selected []string) (bare []bareNode) {
	for _, name := range selected {
		_, registered := c.Root.Node(name)
		if runtime := c.Catalog.RuntimeOf(name); !registered || !catalog.IsSupportedRuntime(runtime) {
			bare = append(bare, bareNode{name, runtime, len(c.Catalog.PodsOn(name))})
		}
	}
	return bare
}

// listUnserved finds the unserved workloads among the pods of the registered nodes, and of those that the chart leaves out.
func listUnserved(c catalog.Coverage, leftOut []string) map[catalog.Key]unservedWorkload {
	nodes := slices.Clone(leftOut)
	for row := range c.Root.Nodes {
		nodes = append(nodes, row.GetName())
	}
	slices.Sort(nodes)
	found := make(map[catalog.Key]unservedWorkload)
	for _, node := range slices.Compact(nodes) {
		for _, p := range c.Catalog.PodsOn(node) {
			if err := c.CheckPod(p.Pod); err != nil && fsm.ExpectsAgent(p.Pod) && p.Name != "" {
				found[p.Key] = unservedWorkload{found[p.Key].pods + 1, cmp.Or(found[p.Key].cause, err)}
			}
		}
	}
	return found
}

// checkCoverage reports the nodes and pods that trivet does not serve.
func (f *facts) checkCoverage(out *findings, client *Client) {
	for _, n := range f.bareNodes {
		switch {
		case client != nil && !client.SeesNode(n.name):
			// It has none of the client's pods.
		case !catalog.IsSupportedRuntime(n.runtime):
			out.about("node", n.name).add("installed", warning,
				"use containerd there, or leave the node out with `kubectl label node "+n.name+" trivet.dev/exclude=true`",
				"trivet cannot serve its pods (%d), because it needs containerd and the node has %s", n.pods, n.runtime)
		default:
			out.about("node", n.name).add("installed", warning,
				"unless the node is new, see `kubectl -n "+f.namespace+" describe pods --field-selector spec.nodeName="+n.name+"`",
				"trivet does not run on this node, so it cannot serve its pods (%d)", n.pods)
		}
	}
	keys := slices.Collect(maps.Keys(f.unserved))
	catalog.SortKeys(keys)
	for _, key := range keys {
		// Someone has chosen the runtime or left the node out, so nobody must act.
		if client == nil || client.SeesNamespace(key.Namespace) {
			w := f.unserved[key]
			out.about("workload", key.String()).add("served", note, w.cause.Hint,
				"trivet cannot serve %d of its pods: %s", w.pods, w.cause.Message)
		}
	}
	if client == nil && len(f.leftOutNodes) > 0 {
		out.about("node", "*").add("installed", skipped, "", "the chart leaves out %d Kubernetes nodes", len(f.leftOutNodes))
	}
}

// checkAnyNodeWorks fails if the servers have nothing that could do a user's work.
func (f *facts) checkAnyNodeWorks(out *findings) {
	if f.local.GetLeader() == "" {
		return // nodes cannot register, and the servers' findings say why
	}
	isDown := func(x *operatorv1.Finding) bool { return classify(x) == Class{"node", "connected", critical} }
	if slices.ContainsFunc(*out, isDown) {
		return // that finding fails already, and says what to do
	}
	registered := 0
	for row := range f.root.Nodes {
		if f.isWorking(row) {
			return
		}
		registered++
	}
	for session := range f.root.Sessions {
		if session.GetAgent() != nil && !fsm.IsNodeAgent(session) {
			return // Telepresence's sidecars need no node
		}
	}
	var hint string
	switch {
	case registered > 0:
		hint = "an operator can see the nodes' state with `trivet admin node list`"
	case f.namespace == "":
		hint = "start `trivet node` on the machines that run your workloads; see docs/guides/install.md"
	case len(f.bareNodes) == 0:
		hint = "correct node.nodeSelector or node.tolerations in the chart's values, which select none of the Kubernetes nodes"
	default:
		hint = "see why the node pods do not start with `kubectl -n " + f.namespace + " describe pods -l app.kubernetes.io/component=node`"
	}
	out.aboutCluster().add("nodes", critical, hint, "no node is in service, so intercepts, modules and debugging cannot work")
}

func (f *facts) isWorking(row *commandv1.NodeRow) bool {
	if agent := row.GetUpstreamAgent(); agent != nil {
		return !agent.GetTerminated() && !row.GetModulesAbsent()
	}
	isBare := func(n bareNode) bool { return n.name == row.GetName() }
	return row.GetDrain() == nil && f.connected(row.GetName()) && !slices.ContainsFunc(f.bareNodes, isBare)
}
