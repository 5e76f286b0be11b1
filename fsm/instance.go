package fsm

import (
	"iter"
	"slices"
	"strings"

	"trivet/proto/tricorder/deployer"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	instanceInit       = deployer.ModuleInstanceState_INIT
	instanceInProgress = deployer.ModuleInstanceState_IN_PROGRESS
	instanceSucceeded  = deployer.ModuleInstanceState_SUCCEEDED
	instanceFailed     = deployer.ModuleInstanceState_FAILED
)

// assignInstances notes an order before it is sent, so that no answer can arrive
// before the question is on record.
func (t *tx) assignInstances(op *commandv1.AssignInstances) *commandv1.Result {
	if res := first(t.leaderOnly("nodes are told"), t.bounded("order", op, maxCommandBytes)); res != nil {
		return res
	}
	m, ok := t.work.modules.get(op.GetModule())
	if !ok {
		return moduleNotFound(op.GetModule())
	}
	if m.GetGeneration() != op.GetGeneration() {
		return staleGeneration("module %q is at generation %d, the order is from %d", m.GetName(), m.GetGeneration(), op.GetGeneration())
	}
	for _, node := range op.GetNodes() {
		if _, ok := t.work.nodes.get(node); !ok {
			return refuse(commandv1.Code_CODE_NOT_FOUND, ReasonNodeNotFound, "node %q not found", cut(node, maxText))
		}
	}
	if res := t.mayOrder(m, op); res != nil {
		return res
	}
	for _, node := range op.GetNodes() {
		t.order(m.GetName(), node, op.GetDigest())
	}
	return done()
}

// mayOrder refuses an order for what nobody wants on these nodes.
func (t *tx) mayOrder(m *commandv1.ModuleRow, op *commandv1.AssignInstances) *commandv1.Result {
	rollout, under := t.work.UnfinishedRollout(m.GetName())
	// When a rollout redeploys the current bundle, nodes that should run it anyway
	// are exempt from the rollout's limits.
	changesNode := func(name string) bool {
		node, _ := t.work.nodes.get(name)
		return wantedOn(m, node) != op.GetDigest()
	}
	if under && op.GetDigest() == rollout.GetToDigest() {
		if !slices.ContainsFunc(op.GetNodes(), changesNode) {
			return nil
		}
		return t.mayReach(rollout, op.GetNodes())
	}
	for _, name := range op.GetNodes() {
		if i, _ := t.work.Instance(m.GetName(), name); reachedBy(rollout, i) {
			return notWanted("rollout %q has reached node %q, which is not to go back", rollout.GetId(), name)
		}
		if node, _ := t.work.nodes.get(name); op.GetDigest() != wantedOn(m, node) {
			return notWanted("neither module %q nor a rollout of it wants node %q to have %q", m.GetName(), name, cut(op.GetDigest(), maxText))
		}
	}
	return nil
}

func notWanted(format string, args ...any) *commandv1.Result {
	return refuse(commandv1.Code_CODE_FAILED_PRECONDITION, ReasonNotWanted, format, args...)
}

// order notes what one node is told: a digest to run, or none to take away what
// it has.
func (t *tx) order(module, node, digest string) {
	old, exists := t.work.instances.get(instanceKey(module, node))
	wanted := deployed
	if digest == "" {
		if !exists {
			return // it has confirmed meanwhile
		}
		wanted, digest = undeployed, old.GetDigest()
	}
	if old.GetGeneration() == t.revision() {
		return // it is named twice
	}
	row := &commandv1.InstanceRow{Module: module, Node: node, Attempts: 1}
	if old.GetDigest() == digest && old.GetDesiredState() == wanted {
		row.Attempts, row.Message = old.GetAttempts()+1, old.GetMessage()
	}
	row.Digest, row.DesiredState, row.State = digest, wanted, instanceInProgress
	row.Generation, row.AssignedAt = t.revision(), t.now()
	put(t, &t.work.instances, row)
}

// reportInstance takes a node's word for what became of its last order. It may
// change its mind: programs that were loaded can fail later, and come back.
func (t *tx) reportInstance(op *commandv1.ReportInstance) *commandv1.Result {
	if res := t.actsAsNode(op.GetNode()); res != nil {
		return res
	}
	if s := op.GetState(); s != instanceSucceeded && s != instanceFailed {
		return invalid("a node reports SUCCEEDED or FAILED, not %d", s)
	}
	old, ok := t.work.instances.get(instanceKey(op.GetModule(), op.GetNode()))
	if !ok || old.GetGeneration() != op.GetGeneration() {
		return staleGeneration("node %q was told %d about module %q, the answer is to %d",
			cut(op.GetNode(), maxText), old.GetGeneration(), cut(op.GetModule(), maxText), op.GetGeneration())
	}
	if old.GetState() == instanceInit {
		return staleGeneration("node %q is about to be told again about module %q", op.GetNode(), op.GetModule())
	}
	row := edit(old)
	if row.State, row.Message = op.GetState(), ""; row.GetState() != old.GetState() {
		row.ReportedAt = t.now()
	}
	if op.GetState() == instanceFailed {
		row.Message = cut(op.GetMessage(), maxResultText)
	}
	switch {
	case op.GetState() == instanceSucceeded && old.GetDesiredState() == undeployed:
		drop(t, &t.work.instances, instanceKey(op.GetModule(), op.GetNode()))
	case row.GetState() != old.GetState() || row.GetMessage() != old.GetMessage():
		put(t, &t.work.instances, row)
	}
	return done()
}

func (t *tx) resetInstances(op *commandv1.ResetInstances) *commandv1.Result {
	if res := first(t.operatorOnly("what nodes have to be told"), t.bounded("reset", op, maxCommandBytes)); res != nil {
		return res
	}
	for _, item := range op.GetItems() {
		row, ok := t.work.instances.get(instanceKey(op.GetModule(), item.GetNode()))
		if ok && row.GetModifyRevision() == item.GetSeenModifyRevision() {
			t.resetInstance(row)
		}
	}
	return done()
}

func (t *tx) resetInstance(row *commandv1.InstanceRow) {
	if row.GetState() != instanceInit {
		row = edit(row)
		row.State = instanceInit
		put(t, &t.work.instances, row)
	}
}

// nodeRestarted has a node told again: with the process that kept them, all
// programs in its kernel are gone.
func (t *tx) nodeRestarted(node string) {
	for _, row := range slices.Collect(t.work.InstancesOn(node)) {
		t.resetInstance(row)
	}
}

// dropInstancesOn forgets what a node was told that will never answer.
func (t *tx) dropInstancesOn(node string) {
	for _, row := range slices.Collect(t.work.InstancesOn(node)) {
		drop(t, &t.work.instances, instanceKind.key(row))
	}
	for m := range t.work.Modules {
		key := instanceKey(m.GetName(), node)
		if _, ok := t.work.checks.get(key); ok {
			drop(t, &t.work.checks, key)
		}
	}
}

func (t *tx) leaderOnly(what string) *commandv1.Result {
	if t.cmd.GetIdentity() != "" {
		return refuse(commandv1.Code_CODE_PERMISSION_DENIED, ReasonLeaderOnly, "%s by the leader alone", what)
	}
	return nil
}

func staleGeneration(format string, args ...any) *commandv1.Result {
	return refuse(commandv1.Code_CODE_ABORTED, ReasonStaleGeneration, format, args...)
}

// InstancesOf yields what nodes were told of a module, by node.
func (r *Root) InstancesOf(module string) iter.Seq[*commandv1.InstanceRow] {
	return under(&r.instances, module)
}

// under yields the rows whose keys begin with a module.
func under[R any](t *table[R], module string) iter.Seq[R] {
	return func(yield func(R) bool) {
		prefix := instanceKey(module, "")
		t.rows.Ascend(prefix, func(key string, s *stored[R]) bool {
			return strings.HasPrefix(key, prefix) && yield(s.row)
		})
	}
}

// InstancesOn yields what a node was told, by module. Those IN_PROGRESS are the
// orders that have to be sent to it, again if its stream broke.
func (r *Root) InstancesOn(node string) iter.Seq[*commandv1.InstanceRow] {
	return r.instances.by(instancesByNode, part(node))
}

// isDue tells whether a node has to be told what is wanted there; i may be nil.
func isDue(i *commandv1.InstanceRow, digest string) bool {
	switch {
	case i == nil:
		return digest != ""
	case i.GetState() == instanceInit:
		return true
	case digest == "":
		return i.GetDesiredState() != undeployed
	}
	return i.GetDesiredState() != deployed || i.GetDigest() != digest
}

// PendingAssignment returns what a node has to be ordered about a module for it to be as it is wanted
// there: a digest to run, or none to take it away. due is false if it was told that already,
// and for nodes that an unfinished rollout has reached: those are its actor's affair.
func (r *Root) PendingAssignment(module, node string) (digest string, due bool) {
	m, ok := r.Module(module)
	if !ok {
		return "", false
	}
	i, _ := r.Instance(module, node)
	if rollout, _ := r.UnfinishedRollout(module); reachedBy(rollout, i) {
		return "", false
	}
	row, _ := r.Node(node)
	digest = wantedOn(m, row)
	return digest, isDue(i, digest)
}
