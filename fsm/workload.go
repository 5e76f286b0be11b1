package fsm

import (
	"cmp"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	commandv1 "trivet/proto/trivet/command/v1"
)

// MaxWorkloadBytes bounds a workload's row, which grows with every node that
// runs a pod of it.
const MaxWorkloadBytes = 4 << 20

func workloadNotFound(namespace, name string) *commandv1.Result {
	return withHint(reject(commandv1.Code_CODE_NOT_FOUND, ReasonWorkloadNotFound,
		"workload %s/%s not found", namespace, name),
		"no node has reported it: check the name and the namespace")
}

// reportWorkloads replaces the pods reported by one node.
func (t *tx) reportWorkloads(op *commandv1.ReportWorkloads) *commandv1.Result {
	node := op.GetNode()
	reports, res := t.checkReport(op)
	if res != nil {
		return res
	}
	if limit := t.work.limits.GetWorkloadsPerNode(); uint32(len(reports)) > limit {
		return overLimit("workloadsPerNode", uint64(len(reports)),
			"node %q reported %d workloads, more than the limit of %d", node, len(reports), limit)
	}
	keys := slices.Collect(maps.Keys(reports))
	for row := range t.work.WorkloadsOn(node) {
		if key := workloadKind.key(row); reports[key] == nil {
			keys = append(keys, key)
		}
	}
	slices.Sort(keys)

	// All rows are checked before any is stored, because a command cannot roll back.
	rows := make([]*commandv1.WorkloadRow, len(keys))
	for i, key := range keys {
		old, _ := t.work.workloads.get(key)
		rows[i] = withReport(old, node, reports[key])
		if res := checkWorkloadSize(rows[i]); res != nil {
			return res
		}
	}
	for _, row := range rows {
		t.storeWorkload(row)
	}
	return done()
}

func (t *tx) checkReport(
	op *commandv1.ReportWorkloads,
) (map[string]*commandv1.WorkloadReport, *commandv1.Result) {
	if res := firstRejection(checkName("node name", op.GetNode()), t.checkNodeIdentity(op.GetNode())); res != nil {
		return nil, res
	}
	reports := make(map[string]*commandv1.WorkloadReport, len(op.GetWorkloads()))
	for _, w := range op.GetWorkloads() {
		if res := firstRejection(checkName("namespace", w.GetNamespace()), checkName("workload name", w.GetName())); res != nil {
			return nil, res
		}
		for _, pod := range w.GetPods() {
			if res := checkName("pod name", pod.GetName()); res != nil {
				return nil, res
			}
		}
		key := workloadKey(w.GetNamespace(), w.GetName())
		if reports[key] != nil {
			return nil, invalid("workload %s is reported twice", key)
		}
		if w = t.withinScope(w); w != nil {
			reports[key] = w
		}
	}
	return reports, nil
}

// withReport returns a workload's row with one node's pods replaced. Either old or
// report may be nil.
func withReport(
	old *commandv1.WorkloadRow, node string, report *commandv1.WorkloadReport,
) *commandv1.WorkloadRow {
	row := edit(old)
	row.Namespace = cmp.Or(row.GetNamespace(), report.GetNamespace())
	row.Name = cmp.Or(row.GetName(), report.GetName())
	row.Kind = cmp.Or(report.GetKind(), row.GetKind())
	row.Pods = withoutNode(old.GetPods(), node)
	for _, pod := range report.GetPods() {
		pod = edit(pod)
		pod.Node = node
		row.Pods = append(row.Pods, pod)
	}
	slices.SortStableFunc(row.Pods, comparePods)
	return row
}

func comparePods(a, b *commandv1.Pod) int {
	return cmp.Or(cmp.Compare(a.GetNode(), b.GetNode()), cmp.Compare(a.GetName(), b.GetName()),
		cmp.Compare(a.GetUid(), b.GetUid()))
}

func withoutNode(pods []*commandv1.Pod, node string) []*commandv1.Pod {
	return slices.DeleteFunc(slices.Clone(pods), func(p *commandv1.Pod) bool { return p.GetNode() == node })
}

func (t *tx) replacePods(row *commandv1.WorkloadRow, pods []*commandv1.Pod) {
	row = edit(row)
	row.Pods = pods
	t.storeWorkload(row)
}

// storeWorkload stores a workload if it has changed, or deletes it if it is idle.
func (t *tx) storeWorkload(row *commandv1.WorkloadRow) {
	old, ok := t.work.Workload(row.GetNamespace(), row.GetName())
	if t.isIdle(row) {
		drop(t, &t.work.workloads, workloadKind.key(row))
		return
	}
	// The new row still has the revisions of the old row.
	if !ok || !proto.Equal(row, old) {
		put(t, &t.work.workloads, row)
	}
}

// isIdle reports whether a workload that nodes report has neither pods nor intercepts.
func (t *tx) isIdle(row *commandv1.WorkloadRow) bool {
	return row.GetKubernetes() == nil && len(row.GetPods()) == 0 && !t.work.InUse(row)
}

// dropIdleWorkload deletes a workload without pods once its last intercept is gone.
func (t *tx) dropIdleWorkload(namespace, name string) {
	row, ok := t.work.Workload(namespace, name)
	if ok && t.isIdle(row) {
		drop(t, &t.work.workloads, workloadKind.key(row))
	}
}

// ensureAgent requests agents for a workload's pods. A workload with sidecar agents
// needs none and may have no row.
func (t *tx) ensureAgent(op *commandv1.EnsureAgent) *commandv1.Result {
	if _, res := t.clientSession(op.GetSessionId()); res != nil {
		return res
	}
	row, ok := t.work.Workload(op.GetNamespace(), op.GetName())
	switch {
	case !ok && t.hasAgents(op.GetNamespace(), op.GetName()):
		return done()
	case !ok:
		return workloadNotFound(op.GetNamespace(), op.GetName())
	case row.GetAgentWanted():
		return withWorkload(row)
	}
	row = edit(row)
	row.AgentWanted = true
	put(t, &t.work.workloads, row)
	return withWorkload(row)
}

// uninstallAgents reverses ensureAgent for the named workloads or a whole
// namespace. Existing intercepts lose their agents, so only operators may do this
// while other users have any.
func (t *tx) uninstallAgents(op *commandv1.UninstallAgents) *commandv1.Result {
	session, res := t.clientSession(op.GetSessionId())
	if res != nil {
		return res
	}
	if op.GetNamespace() == "" {
		return invalid("namespace must not be empty")
	}
	rows, res := t.workloadsToUninstall(op)
	if res != nil {
		return res
	}
	if role, _ := RoleOf(t.cmd.GetIdentity()); role != "" && role != roleOperator {
		for _, row := range rows {
			if res := t.checkAgentsUnused(session, row); res != nil {
				return res
			}
		}
	}
	for _, row := range rows {
		if !row.GetAgentWanted() {
			continue
		}
		row = edit(row)
		row.AgentWanted = false
		t.storeWorkload(row)
	}
	return done()
}

// workloadsToUninstall returns the workloads that op selects.
func (t *tx) workloadsToUninstall(op *commandv1.UninstallAgents) (rows []*commandv1.WorkloadRow, res *commandv1.Result) {
	for _, name := range slices.Compact(slices.Sorted(slices.Values(op.GetNames()))) {
		row, ok := t.work.Workload(op.GetNamespace(), name)
		switch {
		case !ok && t.hasAgents(op.GetNamespace(), name), slices.ContainsFunc(row.GetPods(), (*commandv1.Pod).GetSidecar):
			return nil, withHint(errorf(commandv1.Code_CODE_FAILED_PRECONDITION,
				"the agents of workload %s.%s are not run by a node", name, op.GetNamespace()),
				"nothing was changed: remove the sidecar agents from their pods")
		case !ok:
			return nil, withHint(reject(commandv1.Code_CODE_NOT_FOUND, ReasonWorkloadNotFound,
				"Workload %s.%s not found", name, op.GetNamespace()), "nothing was changed: check the name and the namespace")
		}
		rows = append(rows, row)
	}
	if len(op.GetNames()) == 0 {
		for row := range t.work.Workloads {
			if row.GetNamespace() == op.GetNamespace() {
				rows = append(rows, row)
			}
		}
	}
	return rows, nil
}

// checkAgentsUnused rejects the command if another user's intercept needs the
// workload's agents. Clients without certificates share an identity, so each of
// their sessions counts as a separate user.
func (t *tx) checkAgentsUnused(session *commandv1.SessionRow, row *commandv1.WorkloadRow) *commandv1.Result {
	for i := range t.work.InterceptsFor(row.GetNamespace(), row.GetName()) {
		sameUser := !session.GetUpstream() && i.GetIdentity() == session.GetIdentity()
		own := sameUser || i.GetSessionId() == session.GetId()
		if own || !ClaimsTraffic(i.GetDisposition()) || !row.GetAgentWanted() {
			continue
		}
		return withHint(errorf(commandv1.Code_CODE_FAILED_PRECONDITION,
			"the agents of workload %s.%s serve an intercept of client %q", row.GetName(), row.GetNamespace(), OwnerName(i)),
			"nothing was changed: name other workloads, or ask an operator")
	}
	return nil
}
