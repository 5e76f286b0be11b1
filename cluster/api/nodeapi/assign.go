package nodeapi

import (
	"slices"

	"google.golang.org/protobuf/proto"

	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
	nodev1 "trivet/proto/trivet/node/v1"
)

// listAssignments returns the agents that a node should run.
func listAssignments(root *fsm.Root, node string) (out []*nodev1.AgentAssignment) {
	for w := range root.WorkloadsOn(node) {
		for _, pod := range fsm.PodsOn(w, node) {
			// A terminating pod still gets traffic, but a replaced container must resume to
			// handle SIGTERM.
			if !w.GetAgentWanted() || pod.GetSidecar() || pod.GetPhase() == commandv1.PodPhase_POD_PHASE_TERMINATING && isReplaced(root, w) {
				continue
			}
			a := &nodev1.AgentAssignment{Namespace: w.GetNamespace(), Workload: w.GetName(), PodUid: pod.GetUid()}
			if w.GetKubernetes() != nil {
				a.Spec = new(nodev1.PodSpec)
				if len(pod.GetSpec()) == 0 || proto.Unmarshal(pod.GetSpec(), a.Spec) != nil {
					continue // the agent could not protect the pod's probes
				}
				a.Spec.Kind = w.GetKind()
			}
			out = append(out, a)
		}
	}
	return out
}

func isReplaced(root *fsm.Root, w *commandv1.WorkloadRow) bool {
	for row := range root.InterceptsFor(w.GetNamespace(), w.GetName()) {
		if row.GetSpec().GetReplace() {
			return true
		}
	}
	return false
}

// affectsAssignments reports whether e can change the result of listAssignments.
func affectsAssignments(e fsm.Event, node string) bool {
	before, _ := e.Old.(*commandv1.WorkloadRow)
	after, _ := e.New.(*commandv1.WorkloadRow)
	intercept, _ := e.New.(*commandv1.InterceptRow)
	// Rows are immutable and share their unchanged pods.
	old, pods := fsm.PodsOn(before, node), fsm.PodsOn(after, node)
	return !slices.Equal(old, pods) || len(pods) > 0 && before.GetAgentWanted() != after.GetAgentWanted() || intercept.GetSpec().GetReplace()
}

// deletesIntercept reports whether events delete an intercept of a workload that has a
// pod on node in any of roots.
func deletesIntercept(events []fsm.Event, node string, roots ...*fsm.Root) bool {
	for _, e := range events {
		row, ok := e.Old.(*commandv1.InterceptRow)
		if !ok || e.Op != fsm.Delete {
			continue
		}
		for _, root := range roots {
			if w, _ := root.Workload(row.GetSpec().GetNamespace(), row.GetSpec().GetAgent()); len(fsm.PodsOn(w, node)) > 0 {
				return true
			}
		}
	}
	return false
}
