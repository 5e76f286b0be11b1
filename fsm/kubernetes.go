package fsm

import (
	"cmp"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"trivet/internal/feature"
	commandv1 "trivet/proto/trivet/command/v1"
)

// QualifiedName returns the name under which a Kubernetes workload is stored if a
// workload of another kind has the same name, such as "db:statefulset".
func QualifiedName(name, kind string) string { return name + ":" + strings.ToLower(kind) }

// ObjectName returns the name of a workload without the suffix of [QualifiedName].
func ObjectName(row *commandv1.WorkloadRow) string {
	return strings.TrimSuffix(row.GetName(), QualifiedName("", row.GetKind()))
}

// WorkloadOfKind returns the row of a Kubernetes object, under either of its names.
func (r *Root) WorkloadOfKind(namespace, name, kind string) (*commandv1.WorkloadRow, bool) {
	if row, ok := r.Workload(namespace, name); ok && row.GetKind() == kind {
		return row, true
	}
	return r.Workload(namespace, QualifiedName(name, kind))
}

// AgentOfPod returns the session of the agent for the pod with the given UID.
func (r *Root) AgentOfPod(uid string) (*commandv1.SessionRow, bool) {
	return r.Session(agentPrefix + uid)
}

// InUse reports whether a workload has an intercept or a live holder.
func (r *Root) InUse(row *commandv1.WorkloadRow) bool {
	for range r.InterceptsFor(row.GetNamespace(), row.GetName()) {
		return true
	}
	return len(r.liveHolders(row)) > 0
}

func (r *Root) liveHolders(row *commandv1.WorkloadRow) []string {
	return slices.DeleteFunc(slices.Clone(row.GetHolders()), func(id string) bool {
		_, live := r.Session(id)
		return !live
	})
}

// PodsOn returns the pods of a workload on one node. row may be nil. The result shares
// memory with it.
func PodsOn(row *commandv1.WorkloadRow, node string) []*commandv1.Pod {
	pods := row.GetPods()
	start, _ := slices.BinarySearchFunc(pods, node, func(p *commandv1.Pod, node string) int { return cmp.Compare(p.GetNode(), node) })
	end := start
	for end < len(pods) && pods[end].GetNode() == node {
		end++
	}
	return pods[start:end:end]
}

// Selects reports whether spec may apply to the pod of its workload that has the given name.
func Selects(spec *commandv1.InterceptSpec, pod string) bool {
	return spec.GetPodName() == "" || spec.GetPodName() == pod
}

// SelectsPod reports whether spec applies to a pod of its workload now. Unlike a pod's name, the
// Services that select it can change.
func SelectsPod(spec *commandv1.InterceptSpec, pod *commandv1.Pod) bool {
	return Selects(spec, pod.GetName()) && (!spec.GetOnlyServicePods() || slices.Contains(pod.GetServices(), spec.GetServiceName()))
}

// SelectPods returns w, which may be nil, with only the pods that spec selects. It does not modify w.
func SelectPods(spec *commandv1.InterceptSpec, w *commandv1.WorkloadRow) *commandv1.WorkloadRow {
	unselected := func(p *commandv1.Pod) bool { return !SelectsPod(spec, p) }
	if slices.ContainsFunc(w.GetPods(), unselected) {
		w = edit(w)
		w.Pods = slices.DeleteFunc(slices.Clone(w.GetPods()), unselected)
	}
	return w
}

// WorkloadOf returns the workload of spec with only the pods that spec selects, or nil.
func (r *Root) WorkloadOf(spec *commandv1.InterceptSpec) *commandv1.WorkloadRow {
	w, _ := r.Workload(spec.GetNamespace(), spec.GetWorkload())
	return SelectPods(spec, w)
}

// listOutsideService returns the set of the agent session IDs of the pods that spec leaves
// alone because its Service does not select them. The caller owns the result.
func (r *Root) listOutsideService(spec *commandv1.InterceptSpec) map[string]bool {
	agents := make(map[string]bool)
	if spec.GetOnlyServicePods() {
		w, _ := r.Workload(spec.GetNamespace(), spec.GetWorkload())
		for _, pod := range w.GetPods() {
			if !SelectsPod(spec, pod) {
				agents[agentPrefix+pod.GetUid()] = true
			}
		}
	}
	return agents
}

// ExpectsAgent reports whether a pod has its network and is not terminating.
func ExpectsAgent(pod *commandv1.Pod) bool {
	return pod.GetPhase() <= commandv1.PodPhase_POD_PHASE_UNREADY
}

func (t *tx) holdWorkload(op *commandv1.HoldWorkload) *commandv1.Result {
	w := op.GetWorkload()
	if res := t.checkKubernetesWorkload(w); res != nil {
		return res
	}
	if _, res := t.clientSession(op.GetSessionId()); res != nil && op.GetSessionId() != "" {
		return res
	}
	old, _ := t.work.Workload(w.GetNamespace(), w.GetName())
	if same, _ := t.work.WorkloadOfKind(w.GetNamespace(), ObjectName(w), w.GetKind()); same != old {
		return withHint(staleGeneration("another workload named %q was just created or deleted", ObjectName(w)), "retry the request")
	}
	row := edit(cmp.Or(old, w))
	row.Holders = t.work.liveHolders(old)
	if op.GetSessionId() == "" {
		row.AgentWanted = true
	} else if !slices.Contains(row.Holders, op.GetSessionId()) {
		row.Holders = append(row.Holders, op.GetSessionId())
	}
	row.Pods = slices.SortedStableFunc(slices.Values(row.GetPods()), comparePods)
	t.storeWorkload(row)
	return done()
}

func (t *tx) syncWorkload(op *commandv1.SyncWorkload) *commandv1.Result {
	w := op.GetWorkload()
	if res := t.checkKubernetesWorkload(w); res != nil {
		return res
	}
	old, ok := t.work.Workload(w.GetNamespace(), w.GetName())
	if !ok || old.GetKind() != w.GetKind() {
		return done()
	}
	replaced := make(map[string]bool)
	for _, uid := range op.GetRemovedPods() {
		replaced[uid] = true
	}
	for _, pod := range w.GetPods() {
		replaced[pod.GetUid()] = true
	}
	row := edit(old)
	row.Kubernetes = w.GetKubernetes()
	row.Pods = slices.DeleteFunc(slices.Clone(old.GetPods()), func(p *commandv1.Pod) bool { return replaced[p.GetUid()] })
	row.Pods = append(row.Pods, w.GetPods()...)
	slices.SortStableFunc(row.Pods, comparePods)
	if res := checkWorkloadSize(row); res != nil {
		return res
	}
	t.storeWorkload(row)
	t.removeStrayAgents(row)
	t.recheckIntercepts(row.GetNamespace(), row.GetName(), nil)
	return done()
}

func (t *tx) dropWorkload(op *commandv1.DropWorkload) *commandv1.Result {
	if res := t.leaderOnly("drop a workload"); res != nil {
		return res
	}
	if row, ok := t.work.Workload(op.GetNamespace(), op.GetName()); ok && !t.work.InUse(row) {
		drop(t, &t.work.workloads, workloadKind.key(row))
		t.removeStrayAgents(&commandv1.WorkloadRow{Namespace: row.GetNamespace(), Name: row.GetName()})
	}
	return done()
}

func (t *tx) checkKubernetesWorkload(w *commandv1.WorkloadRow) *commandv1.Result {
	if w.GetKubernetes() == nil || slices.ContainsFunc(w.GetPods(), func(p *commandv1.Pod) bool { return !validName(p.GetNode()) }) {
		return invalid("workload must come from Kubernetes and have only scheduled pods")
	}
	return firstRejection(t.leaderOnly("store a Kubernetes workload"),
		checkName("namespace", w.GetNamespace()), checkName("workload name", w.GetName()), checkWorkloadSize(w))
}

func checkWorkloadSize(row *commandv1.WorkloadRow) *commandv1.Result {
	if size := proto.Size(row); size > MaxWorkloadBytes {
		return reject(commandv1.Code_CODE_RESOURCE_EXHAUSTED, ReasonTooLarge,
			"workload %s would take %d bytes, more than %d", workloadKind.key(row), size, MaxWorkloadBytes)
	}
	return nil
}

// removeStrayAgents ends the sessions of nodes' agents whose pod or address is not in row.
func (t *tx) removeStrayAgents(row *commandv1.WorkloadRow) {
	var strays []*commandv1.SessionRow
	for session := range t.work.AgentsOf(row.GetNamespace(), row.GetName()) {
		role, node := RoleOf(session.GetIdentity())
		if role == roleNode && !slices.ContainsFunc(PodsOn(row, node), func(p *commandv1.Pod) bool {
			return p.GetUid() == session.GetAgent().GetPodUid() && mayHaveIP(p, session.GetAgent().GetPodIp())
		}) {
			strays = append(strays, session)
		}
	}
	t.removeSessions(strays...)
}

// mayHaveIP reports whether ip agrees with Kubernetes, which learns of a new pod's
// address later than the pod's node does.
func mayHaveIP(pod *commandv1.Pod, ip string) bool {
	return len(pod.GetIps()) == 0 || slices.Contains(pod.GetIps(), ip)
}

// checkedPodIP returns the address that an agent claims, unless Kubernetes knows a different address.
func (r *Root) checkedPodIP(agent *commandv1.AgentInfo, claimed string) string {
	row, _ := r.Workload(agent.GetNamespace(), agent.GetName())
	for _, pod := range row.GetPods() {
		if pod.GetUid() == agent.GetPodUid() && !mayHaveIP(pod, claimed) {
			return pod.GetIp()
		}
	}
	return claimed
}

func (r *Root) explainNoAgent(namespace, name string) string {
	row, _ := r.Workload(namespace, name)
	for _, pod := range row.GetPods() {
		if r.IsDrained(pod.GetNode()) {
			return ": node " + pod.GetNode() + " is drained"
		}
		if runtime := r.SandboxOf(pod); runtime != "" {
			return ": pod " + pod.GetName() + " " + feature.DescribeSandbox(runtime)
		}
	}
	if row.GetKubernetes() != nil {
		return ": " + ExplainNoAgent(row)
	}
	return ""
}

// HasNoReplicas reports whether a Kubernetes workload exists and is meant to have no pods.
func HasNoReplicas(row *commandv1.WorkloadRow) bool {
	k := row.GetKubernetes()
	return k != nil && !k.GetDeleted() && k.GetDesiredReplicas() == 0 && !slices.ContainsFunc(row.GetPods(), ExpectsAgent)
}

// ExplainNoAgent returns the likely cause for a Kubernetes workload to have no agent.
func ExplainNoAgent(row *commandv1.WorkloadRow) string {
	switch i := slices.IndexFunc(row.GetPods(), ExpectsAgent); {
	case row.GetKubernetes().GetDeleted():
		return "the workload was deleted"
	case HasNoReplicas(row):
		return "the workload has no replicas"
	case i < 0:
		return "none of the workload's pods is running"
	case row.GetPods()[i].GetSidecar():
		return "the traffic-agent container of pod " + row.GetPods()[i].GetName() + " has not connected"
	default:
		return "no trivet node on " + row.GetPods()[i].GetNode() + " serves pod " + row.GetPods()[i].GetName()
	}
}
