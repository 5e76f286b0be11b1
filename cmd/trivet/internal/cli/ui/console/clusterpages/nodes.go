package clusterpages

import (
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"trivet/cmd/trivet/internal/cli/ui/console"
	"trivet/internal/output/nodeview"
	"trivet/internal/output/render"
	"trivet/internal/rpc/listing"
	"trivet/internal/slicesx"
	"trivet/proto/tricorder/deployer"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

type nodesView struct {
	Total  int
	Counts map[string]int // by state
	List   console.List[*operatorv1.Node]
}

func loadNodes(r *console.Request) (any, error) {
	nodes, _, err := listing.Nodes(r.Context(), newAPI(r))
	v := nodesView{Total: len(nodes), Counts: map[string]int{"connected": 0, "disconnected": 0, "drained": 0, "draining": 0}}
	if slices.ContainsFunc(nodes, (*operatorv1.Node).GetConnectionUnknown) {
		clear(v.Counts) // no state is known to have no nodes
	}
	for _, n := range nodes {
		v.Counts[describeNode(n).Text]++
	}
	if state := r.Param("state"); state != "" {
		nodes = slicesx.Filter(nodes, func(n *operatorv1.Node) bool { return describeNode(n).Text == state })
	}
	v.List = console.Paginate(r, nodes, func(n *operatorv1.Node) string {
		return render.JoinFields(n.GetName(), n.GetVersion(), n.GetKernel(), n.GetStealBackend())
	})
	return v, err
}

func describeNode(n *operatorv1.Node) badge {
	switch {
	case n.GetUpstreamAgent().GetState() == deployer.AgentState_TERMINATED:
		return badge{"terminated", ""}
	case n.GetConnectionUnknown():
		return badge{"not known", "warn"}
	case !n.GetConnected():
		return badge{"disconnected", "bad"}
	case n.GetDrain() != nil:
		return badge{nodeview.New(n).Drain, "warn"}
	}
	return badge{"connected", "ok"}
}

type nodeView struct {
	Node  *operatorv1.Node
	Grace time.Duration
	// Problems includes the summaries of unlisted nodes, since this may be one.
	Problems                  []*operatorv1.Finding
	Workloads                 []*console.Workload
	ProblemsErr, WorkloadsErr error
}

func loadNode(r *console.Request) (any, error) {
	name := r.PathValue("name")
	r.Title = name
	nodes, _, err := listing.Nodes(r.Context(), newAPI(r))
	if err != nil {
		return nil, err
	}
	i := slices.IndexFunc(nodes, func(n *operatorv1.Node) bool { return n.GetName() == name })
	if i < 0 {
		return nil, console.NotFoundf("node %q is not registered, or you may not see it", name)
	}
	v := nodeView{Node: nodes[i], Grace: nodeview.DefaultGrace}
	if !v.Node.GetConnected() {
		r.NoteStale("no server is known to be connected to this node, so the details are from its last report")
	}
	if !r.Can(readers...) {
		return v, nil
	}
	v.Problems, v.ProblemsErr = listFindings(r)
	v.Problems = slicesx.Filter(v.Problems, func(f *operatorv1.Finding) bool {
		return isProblem(f) && f.GetKind() == "node" && (f.GetTarget() == name || f.GetTarget() == "*")
	})
	v.Workloads, v.WorkloadsErr = console.ListWorkloads(r, "")
	v.Workloads = slicesx.Filter(v.Workloads, func(w *console.Workload) bool { return slices.Contains(w.GetNodes(), name) })
	return v, nil
}

func drainNode(r *console.Request) (console.Result, error) {
	req := &operatorv1.DrainNodeRequest{Name: r.PathValue("name"), Grace: durationpb.New(nodeview.DefaultGrace)}
	_, err := newAPI(r).DrainNode(r.Context(), req)
	return console.Result{Message: "Requested a drain of " + r.PathValue("name")}, err
}

func undrainNode(r *console.Request) (console.Result, error) {
	_, err := newAPI(r).DrainNode(r.Context(), &operatorv1.DrainNodeRequest{Name: r.PathValue("name"), Undo: true})
	return console.Result{Message: "Returned " + r.PathValue("name") + " to service"}, err
}
