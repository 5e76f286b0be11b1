package debug

import (
	"context"
	"maps"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/modview"
	"trivet/internal/errs"
	"trivet/internal/output/render"
	"trivet/internal/rpc/debugmd"
	"trivet/internal/rpc/listing"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// selectWorkload sets t.node to the node of the pods that ref selects, and returns the metadata that names them.
// It does nothing if ref is empty.
func (t *debugTarget) selectWorkload(ctx context.Context, ref string) (metadata.MD, error) {
	if ref == "" {
		return nil, nil
	}
	if t.isLocal() {
		return nil, render.Usagef("--workload needs the servers, so --node must be a name")
	}
	current, err := t.a.Context()
	if err != nil {
		return nil, err
	}
	ctx, cancel := t.a.Timeout(ctx)
	defer cancel()
	pool, err := t.a.Dial(ctx)
	if err != nil {
		return nil, err
	}
	defer pool.Close()
	byNode, err := findNodes(ctx, pool, current.Namespace, ref)
	if err != nil {
		return nil, err
	}
	nodes := slices.Sorted(maps.Keys(byNode))
	choose := "choose one with --node: " + strings.Join(nodes, ", ")
	switch {
	case len(nodes) == 0:
		return nil, errs.Errorf(codes.NotFound, "%s matches no pod on a node in namespace %q", ref, current.Namespace)
	case t.node == "" && len(nodes) > 1:
		return nil, render.Usagef("%s has pods on %d nodes, and a trace reads one kernel", ref, len(nodes)).WithHint("%s", choose)
	case t.node == "":
		t.node = nodes[0]
	case byNode[t.node] == "":
		return nil, errs.Errorf(codes.NotFound, "%s has no pod on node %s", ref, t.node).WithHint("%s", choose)
	}
	scope := metadata.Pairs(debugmd.Namespace, current.Namespace, debugmd.Workload, byNode[t.node])
	if pod, ok := modview.CutPod(ref); ok {
		scope.Set(debugmd.Pod, pod)
	}
	return scope, nil
}

// findNodes maps the nodes of the pods that ref selects to the name of the pods' workload.
func findNodes(ctx context.Context, pool *client.Pool, namespace, ref string) (byNode map[string]string, err error) {
	req := &operatorv1.ListWorkloadsRequest{Namespace: namespace, PodDetails: true}
	pod, isPod := modview.CutPod(ref)
	if !isPod {
		req.Name = ref
	}
	if strings.Contains(req.Name, "/") {
		req.Name, err = cli.FindWorkload(ctx, pool, namespace, ref)
		if err != nil {
			return nil, err
		}
	}
	workloads, _, err := listing.AllPages(func(p *operatorv1.Page) ([]*operatorv1.Workload, string, uint64, error) {
		req.Page = p
		resp, err := operatorsvc.NewOperatorClient(pool).ListWorkloads(ctx, req)
		return resp.GetWorkloads(), resp.GetNextPageToken(), resp.GetRevision(), err
	})
	if err != nil {
		return nil, err
	}
	if len(workloads) == 0 {
		return nil, cli.SuggestWorkload(ctx, pool, namespace, ref, cli.WorkloadNotFound(namespace, ref, nil))
	}
	byNode = make(map[string]string)
	for _, w := range workloads {
		for _, p := range w.GetPodDetails() {
			if p.GetNode() != "" && (!isPod || p.GetName() == pod) {
				byNode[p.GetNode()] = w.GetName()
			}
		}
	}
	return byNode, nil
}
