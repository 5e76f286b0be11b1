package clusterpages

import (
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"

	"trivet/client"
	"trivet/console"
	"trivet/internal/errs"
	"trivet/internal/nodeview"
	"trivet/internal/render"
	"trivet/internal/rpc/listing"
	"trivet/proto/tricorder/deployer"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

type nodesView struct {
	Total  int
	Counts map[string]int // by state
	List   console.List[*operatorv1.Node]
}

func loadNodes(r *console.Request) (any, error) {
	nodes, _, err := listing.Nodes(r.Context(), newAPI(r))
	v := nodesView{Total: len(nodes), Counts: map[string]int{"connected": 0, "disconnected": 0, "drained": 0, "draining": 0}}
	for _, n := range nodes {
		v.Counts[describeNode(n).Text]++
	}
	if state := r.Param("state"); state != "" {
		nodes = selectItems(nodes, func(n *operatorv1.Node) bool { return describeNode(n).Text == state })
	}
	v.List = console.Paginate(r, nodes, func(n *operatorv1.Node) string {
		return render.JoinFields(n.GetName(), n.GetVersion(), n.GetKernel(), n.GetStealBackend())
	})
	return v, err
}

func describeNode(n *operatorv1.Node) badge {
	switch {
	case n.GetStockAgent().GetState() == deployer.AgentState_TERMINATED:
		return badge{"terminated", ""}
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
	// Readable is set if the user's role can list problems and workloads.
	Readable bool
	// Problems includes the summaries of unlisted nodes, since this may be one.
	Problems                  []*operatorv1.Finding
	Workloads                 console.List[*workload]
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
	v := nodeView{Node: nodes[i], Grace: nodeview.DefaultGrace, Readable: r.Can(readers...)}
	if !v.Readable {
		return v, nil
	}
	v.Problems, v.ProblemsErr = listFindings(r)
	v.Problems = selectItems(v.Problems, func(f *operatorv1.Finding) bool {
		return isProblem(f) && f.GetKind() == "node" && (f.GetTarget() == name || f.GetTarget() == "*")
	})
	workloads, err := listWorkloads(r, "")
	workloads = selectItems(workloads, func(w *workload) bool { return slices.Contains(w.GetNodes(), name) })
	v.Workloads, v.WorkloadsErr = paginateWorkloads(r, workloads), err
	return v, nil
}

func drainNode(r *console.Request) (console.Result, error) {
	_, err := newAPI(r).DrainNode(r.Context(), &operatorv1.DrainNodeRequest{Name: r.PathValue("name"), Grace: durationpb.New(nodeview.DefaultGrace)})
	return console.Result{Message: "Requested a drain of " + r.PathValue("name")}, err
}

func undrainNode(r *console.Request) (console.Result, error) {
	_, err := newAPI(r).DrainNode(r.Context(), &operatorv1.DrainNodeRequest{Name: r.PathValue("name"), Undo: true})
	return console.Result{Message: "Returned " + r.PathValue("name") + " to service"}, err
}

func loadLeaderActors(r *console.Request) (any, error) {
	return newAPI(r).GetActors(r.Context(), new(operatorv1.GetActorsRequest))
}

type nodeActorsView struct {
	Processes []*operatorv1.NodeProcess
	Time      time.Time
	Err       error
}

func loadNodeActors(r *console.Request) (any, error) {
	r.Title = r.PathValue("name")
	processes, err := listProcesses(r, r.PathValue("name"))
	if errs.Code(err) == codes.Unavailable {
		err = errs.New(codes.Unavailable, errs.Reason(err), "%s", errs.From(err).Message).WithHint("the node or its traffic process may be down")
	}
	return nodeActorsView{processes, time.Now(), err}, nil
}

func listProcesses(r *console.Request, name string) ([]*operatorv1.NodeProcess, error) {
	pool, err := r.PoolWith(client.RoleDebug, client.RoleOperator)
	if err != nil {
		return nil, err
	}
	conns, err := pool.DialNodes(r.Context(), carrierv1.Service_SERVICE_INSPECT, []string{name}, "trivet ui")
	if err != nil {
		return nil, err
	}
	defer conns[0].Close()
	resp, err := operatorsvc.NewNodeInspectorClient(conns[0]).GetNodeActors(r.Context(), new(operatorv1.GetNodeActorsRequest))
	return resp.GetProcesses(), err
}
