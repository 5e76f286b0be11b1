package fsm

import (
	"cmp"
	"maps"
	"slices"

	"trivet/internal/feature"
	commandv1 "trivet/proto/trivet/command/v1"
)

// maxName is the maximum length of a node, namespace, workload or pod name, as in
// DNS.
const maxName = 253

// checkName rejects names that are unsafe in keys and log lines. It checks bytes
// because Unicode tables may differ between servers.
func checkName(field, name string) *commandv1.Result {
	switch {
	case name == "":
		return invalid("%s must not be empty", field)
	case len(name) > maxName:
		return invalid("%s must not be longer than %d bytes", field, maxName)
	case !validName(name):
		return invalid("%s %q must not contain slashes, spaces or control characters", field, name)
	}
	return nil
}

func validName(name string) bool {
	return name != "" && len(name) <= maxName && !slices.ContainsFunc([]byte(name), func(c byte) bool {
		return c <= ' ' || c == '/' || c == 0x7F
	})
}

func (t *tx) putNode(op *commandv1.PutNode) *commandv1.Result {
	name := op.GetNode().GetName()
	if res := firstRejection(checkName("node name", name), t.checkNodeIdentity(name),
		checkLabels("node", op.GetNode().GetLabels()), t.checkSize("node information", op.GetNode(), maxNodeBytes)); res != nil {
		return res
	}
	old, known := t.work.nodes.get(name)
	if limit := t.work.limits.GetNodes(); !known && uint32(t.work.nodes.rows.Len()) >= limit {
		return overLimit("nodes", uint64(limit), "limit of %d nodes reached", limit)
	}
	if known && old.GetBootId() == op.GetNode().GetBootId() && old.GetVersion() == op.GetNode().GetVersion() {
		t.record = recordNever // only a reconnect
	}
	switch {
	case !op.GetNode().GetModules(), op.GetNode().GetMissingFeatures()[feature.Modules] != "":
		t.dropInstancesOn(name) // modules are disabled or cannot run
	case known && old.GetBootId() != op.GetNode().GetBootId():
		t.resetInstancesOn(name)
	}
	row := edit(op.GetNode())
	if caller := t.cmd.GetIdentity(); caller != "" {
		row.Identity = caller
	}
	row.ReportedAt, row.Drain, row.Hosted = t.now(), old.GetDrain(), old.GetHosted()
	row.SandboxedPods = old.GetSandboxedPods()
	// A restarted node gets a new grace period to open its module stream.
	row.ModulesAbsent = old.GetModulesAbsent() && old.GetBootId() == row.GetBootId()
	if row.GetModulesAbsent() {
		row.ModulesAbsentAt = old.GetModulesAbsentAt()
	}
	row.RegisteredAt = cmp.Or(old.GetRegisteredAt(), t.now())
	put(t, &t.work.nodes, row)
	return withNode(row)
}

func (t *tx) reportSandboxes(op *commandv1.ReportSandboxes) *commandv1.Result {
	if res := firstRejection(checkName("node name", op.GetNode()), t.checkNodeIdentity(op.GetNode()),
		t.checkSize("list of sandboxed pods", op, maxSandboxesBytes)); res != nil {
		return res
	}
	if row, ok := t.work.nodes.get(op.GetNode()); ok && !maps.Equal(row.GetSandboxedPods(), op.GetPods()) {
		row = edit(row)
		row.SandboxedPods = op.GetPods()
		put(t, &t.work.nodes, row)
	}
	return done()
}

// SandboxOf returns the name of a pod's runtime if the pod's network stack is not its node's kernel, and otherwise "".
func (r *Root) SandboxOf(pod *commandv1.Pod) string {
	// The usual names of RuntimeClasses tell it before the node has seen the pod.
	if feature.IsSandbox(pod.GetRuntimeClass()) {
		return pod.GetRuntimeClass()
	}
	node, _ := r.Node(pod.GetNode())
	if runtime := node.GetSandboxedPods()[pod.GetUid()]; runtime != "" {
		return cmp.Or(pod.GetRuntimeClass(), runtime) // users know the class
	}
	return ""
}

// removeNode deletes a node with its reported pods and module instances.
func (t *tx) removeNode(op *commandv1.RemoveNode) *commandv1.Result {
	name := op.GetName()
	if res := t.checkNodeIdentity(name); res != nil {
		return res
	}
	for _, row := range slices.Collect(t.work.WorkloadsOn(name)) {
		if row.GetKubernetes() == nil {
			t.replacePods(row, withoutNode(row.GetPods(), name))
		}
	}
	t.recordRemovedNode(name)
	t.dropInstancesOn(name)
	drop(t, &t.work.nodes, name)
	return done()
}

func (t *tx) setNodePresence(op *commandv1.SetNodePresence) *commandv1.Result {
	if res := t.leaderOnly("set node presence"); res != nil {
		return res
	}
	for _, name := range op.GetPresent() {
		t.setModulesAbsent(name, false)
	}
	for _, name := range op.GetAbsent() {
		t.setModulesAbsent(name, true)
		// Withdraw open assignments so that they do not time out as failures.
		for _, i := range slices.Collect(t.work.InstancesOn(name)) {
			if i.GetState() == instanceInProgress {
				t.resetInstance(i)
			}
		}
	}
	for _, pod := range op.GetEndedPods() {
		t.terminateUpstreamAgent(pod)
	}
	if row, ok := t.work.nodes.get(op.GetHost()); ok {
		row = edit(row)
		row.Hosted = op.GetHosted()
		put(t, &t.work.nodes, row)
	}
	return done()
}

// terminateUpstreamAgent records the end of a pod. The modules of its agent ended with it,
// so no undeploy waits for that agent.
func (t *tx) terminateUpstreamAgent(pod *commandv1.EndedPod) {
	row, _ := t.work.nodes.get(pod.GetNode())
	agent := row.GetUpstreamAgent()
	if agent == nil || agent.GetTerminated() || agent.GetPodUid() != pod.GetUid() {
		return
	}
	t.dropInstancesOn(row.GetName())
	row = edit(row)
	row.UpstreamAgent = &commandv1.UpstreamAgent{PodUid: agent.GetPodUid(), PodFound: agent.GetPodFound(), Terminated: true}
	row.Modules, row.ModulesAbsent, row.ModulesAbsentAt, row.ReportedAt = false, false, 0, t.now()
	put(t, &t.work.nodes, row)
}

func (t *tx) setModulesAbsent(name string, absent bool) {
	if row, ok := t.work.nodes.get(name); ok && row.GetModulesAbsent() != absent {
		row = edit(row)
		row.ModulesAbsent, row.ModulesAbsentAt = absent, 0
		if absent {
			row.ModulesAbsentAt = t.now()
		}
		put(t, &t.work.nodes, row)
	}
}
