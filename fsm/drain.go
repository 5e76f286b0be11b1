package fsm

import commandv1 "trivet/proto/trivet/command/v1"

// IsDrained reports whether a node is out of service, even if connections remain.
func (r *Root) IsDrained(node string) bool {
	row, _ := r.Node(node)
	return row.GetDrain() != nil
}

// drainNode starts or ends a drain. Repeating an incomplete drain restarts its grace period.
func (t *tx) drainNode(op *commandv1.DrainNode) *commandv1.Result {
	if res := firstRejection(t.operatorOnly("nodes"), checkName("node name", op.GetName())); res != nil {
		return res
	}
	if op.GetGrace() < 0 {
		return invalid("grace period must not be negative")
	}
	row, ok := t.work.nodes.get(op.GetName())
	if !ok {
		return withHint(errorf(commandv1.Code_CODE_NOT_FOUND, "node %q not found", op.GetName()),
			"run `trivet admin node list` to list nodes")
	}
	row = edit(row)
	if op.GetUndo() {
		row.Drain = nil
	} else if !row.GetDrain().GetComplete() {
		row.Drain = &commandv1.NodeDrain{Id: t.revision(), Grace: op.GetGrace()}
		row.ReportedAt = t.now() // the node's expiry counts from here
	}
	put(t, &t.work.nodes, row)
	return done()
}

func (t *tx) completeDrain(op *commandv1.CompleteDrain) *commandv1.Result {
	if res := firstRejection(checkName("node name", op.GetName()), t.checkNodeIdentity(op.GetName())); res != nil {
		return res
	}
	row, _ := t.work.nodes.get(op.GetName())
	if d := row.GetDrain(); d != nil && d.GetId() == op.GetId() && !d.GetComplete() {
		row = edit(row)
		row.Drain = &commandv1.NodeDrain{Id: d.GetId(), Grace: d.GetGrace(), Complete: true, Forced: op.GetForced()}
		put(t, &t.work.nodes, row)
	}
	return done()
}

// skipsRollouts reports whether a node is absent or drained. It catches up when it returns.
func skipsRollouts(node *commandv1.NodeRow) bool {
	return node.GetModulesAbsent() || node.GetDrain() != nil
}

// IsDeferred reports whether a drain keeps a node from getting a module's current version.
func (r *Root) IsDeferred(module, node string) bool {
	row, _ := r.Node(node)
	if row.GetDrain() == nil {
		return false
	}
	m, _ := r.Module(module)
	i, _ := r.Instance(module, node)
	return r.isNewVersion(i, r.desiredDigest(m, row))
}

// isNewVersion reports whether assigning digest to an instance, which may be nil, does
// more than stop it, restart it or roll it back.
func (r *Root) isNewVersion(i *commandv1.InstanceRow, digest string) bool {
	restarts := i.GetDesiredState() == deployed && i.GetDigest() == digest
	if digest == "" || restarts {
		return false
	}
	for rollout := range r.RolloutsOf(i.GetModule()) {
		if rollout.GetToDigest() == i.GetDigest() && rollout.GetFromDigest() == digest {
			return i.GetDesiredState() != deployed
		}
	}
	return true
}
