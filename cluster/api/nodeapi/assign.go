//go:build linux

package nodeapi

import (
	"cmp"
	"slices"

	"google.golang.org/protobuf/proto"

	"trivet/fsm"
	"trivet/internal/config/settings"
	"trivet/internal/slicesx"
	commandv1 "trivet/proto/trivet/command/v1"
	nodev1 "trivet/proto/trivet/node/v1"
)

// describeNode returns the desired state of a node without its fence.
func describeNode(root *fsm.Root, node string, apiPort uint16) *nodev1.DesiredState {
	out := &nodev1.DesiredState{
		LogLevel: findLogLevel(root, settings.NodeLogLevel(node), settings.KeyLogLevel), ApiPort: uint32(apiPort),
		// Even a drained node needs them, or it would end their connections before the grace period.
		Intercepts: listIntercepts(root, node),
	}
	if row, _ := root.Node(node); row.GetDrain() != nil {
		out.Drain = &nodev1.Drain{Id: row.GetDrain().GetId(), Grace: row.GetDrain().GetGrace()}
	} else {
		out.Agents = listAssignments(root, node)
	}
	return out
}

// fenceOf uses the term of the last applied entry, not the current term, so that servers with the
// same state produce the same fence.
func fenceOf(root *fsm.Root) *nodev1.Fence {
	meta := root.Meta()
	return &nodev1.Fence{
		ClusterId: meta.GetClusterId(), RestoreEpoch: meta.GetRestoreEpoch(), Term: root.Position().Term, Revision: root.Revision(),
	}
}

// listAssignments returns the agents that a node should run.
func listAssignments(root *fsm.Root, node string) (out []*nodev1.AgentAssignment) {
	for w := range root.WorkloadsOn(node) {
		for _, pod := range fsm.PodsOn(w, node) {
			// A terminating pod still gets traffic, but a replaced container must resume to
			// handle SIGTERM.
			mustResume := pod.GetPhase() == commandv1.PodPhase_POD_PHASE_TERMINATING && isReplaced(root, w, pod)
			if !w.GetAgentWanted() || pod.GetSidecar() || root.SandboxOf(pod) != "" || mustResume {
				continue
			}
			if a, ok := toAssignment(root, w, pod); ok {
				out = append(out, a)
			}
		}
	}
	return out
}

// toAssignment describes the agent of a pod. It returns false for a Kubernetes pod without a valid
// specification, because the agent could not protect the pod's probes.
func toAssignment(root *fsm.Root, w *commandv1.WorkloadRow, pod *commandv1.Pod) (*nodev1.AgentAssignment, bool) {
	namespace, name := w.GetNamespace(), w.GetName()
	a := &nodev1.AgentAssignment{
		Namespace: namespace,
		Workload:  name,
		PodUid:    pod.GetUid(),
		Pending:   pod.GetPhase() == commandv1.PodPhase_POD_PHASE_PENDING,
		LogLevel:  findLogLevel(root, settings.AgentLogLevel(namespace, name), settings.NamespaceLogLevel(namespace)),
	}
	if w.GetKubernetes() != nil {
		a.Spec = new(nodev1.PodSpec)
		if len(pod.GetSpec()) == 0 || proto.Unmarshal(pod.GetSpec(), a.Spec) != nil {
			return nil, false
		}
		a.Spec.Kind = w.GetKind()
	}
	return a, true
}

func isReplaced(root *fsm.Root, w *commandv1.WorkloadRow, pod *commandv1.Pod) bool {
	for row := range root.InterceptsFor(w.GetNamespace(), w.GetName()) {
		if row.GetSpec().GetReplace() && fsm.SelectsPod(row.GetSpec(), pod) {
			return true
		}
	}
	return false
}

// listIntercepts returns the intercepts that apply to a pod on node, sorted by ID.
func listIntercepts(root *fsm.Root, node string) (out []*nodev1.Intercept) {
	self, _ := root.Node(node)
	for w := range root.WorkloadsOn(node) {
		// Kubernetes can schedule a pod on a node whose scope excludes it.
		pods := slices.DeleteFunc(slices.Clone(fsm.PodsOn(w, node)), func(p *commandv1.Pod) bool {
			return !root.MayHost(self.GetIdentity(), w.GetNamespace(), p.GetIp())
		})
		for row := range root.InterceptsFor(w.GetNamespace(), w.GetName()) {
			selected := slicesx.Filter(pods, func(p *commandv1.Pod) bool { return fsm.SelectsPod(row.GetSpec(), p) })
			// The row of a revoked intercept remains only to inform its owner.
			if row.GetRevoked() || len(selected) == 0 {
				continue
			}
			in := toIntercept(root, row, selected)
			if in.GetContainer() == "" {
				in.DefaultContainer = fsm.DefaultContainer(w, row.GetSpec().GetServiceName(), selected[0])
			}
			out = append(out, in)
		}
	}
	slices.SortFunc(out, func(a, b *nodev1.Intercept) int { return cmp.Compare(a.GetId(), b.GetId()) })
	return out
}

func toIntercept(root *fsm.Root, row *commandv1.InterceptRow, pods []*commandv1.Pod) *nodev1.Intercept {
	spec := row.GetSpec()
	parent, _ := root.Intercept(cmp.Or(row.GetParent(), row.GetId())) // it has the lease
	out := &nodev1.Intercept{
		Id:             row.GetId(),
		CreateRevision: row.GetCreateRevision(),
		SessionId:      row.GetSessionId(),
		Namespace:      spec.GetNamespace(),
		Workload:       spec.GetWorkload(),
		State:          toState(row),
		Pods:           make(map[string]nodev1.PodState),
		Bypassing:      make(map[string]string),
		Container:      spec.GetContainerName(),
		Port:           spec.GetContainerPort(),
		PortName:       row.GetPortName(),
		Protocol:       spec.GetProtocol(),
		HeaderFilters:  spec.GetHeaderFilters(),
		PathFilters:    spec.GetPathFilters(),
		Wiretap:        spec.GetWiretap(),
		Replace:        spec.GetReplace(),
		Reconnect:      spec.GetReconnect(),
		LeaseUntil:     parent.GetLeaseUntil(),
		Catch:          spec.GetCatch(),
		TargetHost:     spec.GetTargetHost(),
		TargetPort:     spec.GetTargetPort(),
		Metadata:       parent.GetSpec().GetTelepresence().GetMetadata(),
	}
	if !spec.GetCarriers() {
		t := spec.GetTelepresence()
		out.GrpcTunnel = &nodev1.GrpcTunnel{RoundtripLatency: t.GetRoundtripLatency(), DialTimeout: t.GetDialTimeout()}
	}
	for _, pod := range pods {
		if spec.GetPodName() != "" || spec.GetOnlyServicePods() {
			out.OnlyPods = append(out.OnlyPods, pod.GetName())
		}
		state, report := fsm.PodView(row, pod.GetUid())
		if state != nodev1.PodState_POD_STATE_PENDING {
			out.Pods[pod.GetUid()] = state
		}
		if report.GetBypassing() != "" {
			out.Bypassing[pod.GetUid()] = report.GetBypassing()
		}
	}
	return out
}

func toState(row *commandv1.InterceptRow) nodev1.Intercept_State {
	switch d, _ := fsm.AgentView(row); {
	case d == commandv1.Disposition_DISPOSITION_WAITING:
		return nodev1.Intercept_STATE_WAITING
	case d == commandv1.Disposition_DISPOSITION_ACTIVE:
		return nodev1.Intercept_STATE_ACTIVE
	case d == commandv1.Disposition_DISPOSITION_NO_CLIENT && fsm.ClaimsTraffic(row.GetDisposition()):
		return nodev1.Intercept_STATE_OWNER_AWAY
	default:
		return nodev1.Intercept_STATE_INACTIVE
	}
}

// affectsPods reports whether e, which is part of root, can change the agents or the
// intercepts of a node.
func affectsPods(root *fsm.Root, e fsm.Event, node string) bool {
	if row, ok := cmp.Or(e.New, e.Old).(*commandv1.InterceptRow); ok {
		w, _ := root.Workload(row.GetSpec().GetNamespace(), row.GetSpec().GetWorkload())
		return len(fsm.PodsOn(w, node)) > 0
	}
	before, _ := e.Old.(*commandv1.WorkloadRow)
	after, _ := e.New.(*commandv1.WorkloadRow)
	// Rows are immutable and share their unchanged pods.
	old, pods := fsm.PodsOn(before, node), fsm.PodsOn(after, node)
	wantedChanged := len(pods) > 0 && before.GetAgentWanted() != after.GetAgentWanted()
	return wantedChanged || !slices.Equal(old, pods)
}

// deletesIntercept reports whether events delete an intercept of a workload that has a
// pod on node in any of roots.
func deletesIntercept(events []fsm.Event, node string, roots ...*fsm.Root) bool {
	return slices.ContainsFunc(events, func(e fsm.Event) bool {
		_, isIntercept := e.Old.(*commandv1.InterceptRow)
		affectsNodePods := func(root *fsm.Root) bool { return affectsPods(root, e, node) }
		return isIntercept && e.Op == fsm.Delete && slices.ContainsFunc(roots, affectsNodePods)
	})
}
