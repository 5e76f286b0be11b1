package rows

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/rows/rowfilter"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	profilev1 "trivet/proto/trivet/profile/v1"
	"trivet/proto/trivet/profile/v1/profilesvc"
	"trivet/rowset"
)

var (
	errNoProfiler = errs.Errorf(codes.FailedPrecondition, "modules are disabled on the node, and with them the profiler")
	errNoProcess  = errs.Errorf(codes.NotFound, "the node found no process of the pod")
)

// A Profile is the result of [Reader.Profile].
type Profile struct {
	// Nodes holds the profile of each node that returned one. Its stacks have been validated.
	Nodes map[string]*profilev1.RecordResponse
	// Missed lists the nodes and pods that the profile does not cover, sorted by node and pod.
	Missed []Miss
}

// A Miss is a pod that was not sampled, or a whole node if Pod is empty.
type Miss struct {
	Node, Pod string
	Err       error
}

// Profile samples the CPU stacks of a workload's pods, on all their nodes at once. Without a
// workload it samples the reader's nodes, which requires the operator or debug role.
func (r *Reader) Profile(ctx context.Context, req *profilev1.RecordRequest) (*Profile, error) {
	listed, err := r.listNodes(ctx, []Condition{
		{Column: rowset.ColumnNamespace, Operator: rowfilter.Equal, Values: []string{req.GetNamespace()}},
		{Column: rowset.ColumnWorkload, Operator: rowfilter.Equal, Values: []string{req.GetWorkload()}},
	})
	if err != nil {
		return nil, err
	}
	pods, err := r.listPods(ctx, req)
	if err != nil {
		return nil, err
	}
	if pods != nil {
		listed = slices.DeleteFunc(listed, func(n *operatorv1.Node) bool { return pods[n.GetName()] == nil })
	}
	nodes, err := r.dial(ctx, listed)
	if err != nil {
		return nil, err
	}
	defer closeAll(nodes)
	results, failures := make([]*profilev1.RecordResponse, len(nodes)), make([]error, len(nodes))
	forEach(nodes, len(nodes), func(n *node) { results[n.index], failures[n.index] = n.record(ctx, req) })
	if ctx.Err() != nil {
		return nil, context.Cause(ctx)
	}

	p, failed := &Profile{Nodes: make(map[string]*profilev1.RecordResponse)}, make(map[string]error)
	for i, n := range nodes {
		switch {
		case failures[i] == nil:
			p.Nodes[n.name] = results[i]
		case pods == nil:
			p.Missed = append(p.Missed, Miss{Node: n.name, Err: n.explain(failures[i])})
		default:
			failed[n.name] = n.explain(failures[i])
		}
	}
	for _, node := range slices.Sorted(maps.Keys(pods)) {
		for _, pod := range slices.Sorted(slices.Values(pods[node])) {
			if resp := p.Nodes[node]; resp == nil {
				p.Missed = append(p.Missed, Miss{node, pod, cmp.Or(failed[node], error(errNoProfiler))})
			} else if !slices.Contains(resp.GetPods(), pod) {
				p.Missed = append(p.Missed, Miss{node, pod, errNoProcess})
			}
		}
	}
	return p, nil
}

// listPods returns the running pods that req selects, by node. The result is nil if it names no workload.
func (r *Reader) listPods(ctx context.Context, req *profilev1.RecordRequest) (map[string][]string, error) {
	if req.GetWorkload() == "" {
		return nil, nil
	}
	list := &operatorv1.ListWorkloadsRequest{Namespace: req.GetNamespace(), Name: req.GetWorkload()}
	resp, err := operatorsvc.NewOperatorClient(r.Pool).ListWorkloads(ctx, list)
	switch {
	case err != nil:
		return nil, err
	case len(resp.GetWorkloads()) == 0:
		return nil, errs.Errorf(codes.NotFound, "workload %q not found in namespace %q", req.GetWorkload(), req.GetNamespace()).
			WithHint("run `trivet list -n %s` to see the workloads", errs.ShellQuote(req.GetNamespace()))
	}
	pods := make(map[string][]string)
	for _, w := range resp.GetWorkloads() {
		for _, p := range w.GetPodDetails() {
			selected := cmp.Or(req.GetPod(), p.GetName()) == p.GetName() && (len(r.Nodes) == 0 || slices.Contains(r.Nodes, p.GetNode()))
			if selected && p.GetNode() != "" && p.GetState() != "pending" {
				pods[p.GetNode()] = append(pods[p.GetNode()], p.GetName())
			}
		}
	}
	if len(pods) == 0 {
		return nil, errs.Errorf(codes.NotFound, "workload %q has no running pod that fits the request", req.GetWorkload()).
			WithHint("run `trivet list -n %s` to see its state", errs.ShellQuote(req.GetNamespace()))
	}
	return pods, nil
}

func (n *node) record(ctx context.Context, req *profilev1.RecordRequest) (*profilev1.RecordResponse, error) {
	// Record cannot be repeated, so it waits until the node is known to answer.
	_, err := n.describe(ctx)
	if code := errs.Code(err); code == codes.Unavailable || code == codes.DeadlineExceeded {
		return nil, err
	}
	if deadline, ok := ctx.Deadline(); ok {
		// The profiles of the other nodes must survive this node's timeout.
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadline(ctx, deadline.Add(-time.Until(deadline)/50))
		defer cancel()
	}
	resp, err := profilesvc.NewProfilerClient(n.conn).Record(ctx, req, grpc.MaxCallRecvMsgSize(maxMessage))
	for _, s := range resp.GetSamples() {
		if last := slices.Max(slices.Concat(s.GetUserStack(), s.GetKernelStack(), []uint32{0})); int(last) >= len(resp.GetFrames()) {
			return nil, errs.Errorf(codes.DataLoss, "malformed response: no frame %d", last)
		}
	}
	return resp, err
}
