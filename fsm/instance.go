package fsm

import (
	"iter"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"trivet/internal/stringsx"
	"trivet/proto/tricorder/deployer"
	commandv1 "trivet/proto/trivet/command/v1"
	modulev1 "trivet/proto/trivet/module/v1"
)

const (
	instanceInit       = deployer.ModuleInstanceState_INIT
	instanceInProgress = deployer.ModuleInstanceState_IN_PROGRESS
	instanceSucceeded  = deployer.ModuleInstanceState_SUCCEEDED
	instanceFailed     = deployer.ModuleInstanceState_FAILED
)

// healthyPeriod is how long a module must run for its earlier failures to be forgotten, in nanoseconds.
const healthyPeriod = 60 * 1e9

// assignInstances records assignments before they are sent, so that a result can
// never arrive ahead of its assignment.
func (t *tx) assignInstances(op *commandv1.AssignInstances) *commandv1.Result {
	if res := t.leaderOnly("assign modules"); res != nil {
		return res
	}
	m, ok := t.work.modules.get(op.GetModule())
	if !ok {
		return moduleNotFound(op.GetModule())
	}
	if m.GetGeneration() != op.GetGeneration() {
		return staleGeneration("module %q is at generation %d, but the assignment is for %d",
			m.GetName(), m.GetGeneration(), op.GetGeneration())
	}
	for _, node := range op.GetNodes() {
		if _, ok := t.work.nodes.get(node); !ok {
			return errorf(commandv1.Code_CODE_NOT_FOUND, "node %q not found", stringsx.Truncate(node, maxText))
		}
	}
	if res := t.checkAssignment(m, op); res != nil {
		return res
	}
	for _, node := range op.GetNodes() {
		t.assign(m.GetName(), node, op.GetDigest(), copyScope(op.GetScope()))
	}
	return done()
}

// checkAssignment rejects an assignment that matches neither the module's desired
// state nor its rollout.
func (t *tx) checkAssignment(m *commandv1.ModuleRow, op *commandv1.AssignInstances) *commandv1.Result {
	rollout, rollingOut := t.work.UnfinishedRollout(m.GetName())
	// When a rollout redeploys the current bundle, nodes that should run it anyway
	// are exempt from the rollout's limits.
	changesNode := func(name string) bool {
		node, _ := t.work.nodes.get(name)
		inScope := op.GetDigest() == "" || proto.Equal(op.GetScope(), m.GetScope())
		return t.work.desiredDigest(m, node) != op.GetDigest() || !inScope
	}
	if rollingOut && op.GetDigest() == rollout.GetToDigest() && proto.Equal(op.GetScope(), rollout.GetScope()) {
		if !slices.ContainsFunc(op.GetNodes(), changesNode) {
			return nil
		}
		return t.checkRolloutBounds(rollout, op.GetNodes())
	}
	for _, name := range op.GetNodes() {
		if i, _ := t.work.Instance(m.GetName(), name); IsReachedBy(rollout, i) {
			return notWanted("rollout %q has already updated node %q", rollout.GetId(), name)
		}
		if changesNode(name) {
			return notWanted("the desired bundle of module %q on node %q is not %q",
				m.GetName(), name, stringsx.Truncate(op.GetDigest(), maxText))
		}
	}
	return nil
}

func notWanted(format string, args ...any) *commandv1.Result {
	return errorf(commandv1.Code_CODE_FAILED_PRECONDITION, format, args...)
}

// assign records one node's assignment. An empty digest stops the module.
func (t *tx) assign(module, node, digest string, scope *modulev1.Scope) {
	old, _ := t.work.Instance(module, node)
	// Two proposers can find the same assignment due. A new generation would void the node's
	// result for the first, and use up an attempt.
	if !needsAssignment(old, digest, scope) {
		if t.isAmbiguous() {
			t.aside.generations[instanceKey(module, node)] = t.revision()
		}
		return
	}
	desired := deployed
	if digest == "" {
		desired, digest, scope = undeployed, old.GetDigest(), old.GetScope()
	}
	row := &commandv1.InstanceRow{Module: module, Node: node, Scope: scope, Attempts: 1}
	if old.GetDigest() == digest && old.GetDesiredState() == desired && proto.Equal(old.GetScope(), scope) {
		row.Attempts, row.HasRun, row.Message = old.GetAttempts()+1, old.GetHasRun(), old.GetMessage()
	}
	row.Digest, row.DesiredState, row.State = digest, desired, instanceInProgress
	row.Generation, row.AssignedAt = t.revision(), t.now()
	put(t, &t.work.instances, row)
}

// reportInstance records the result of a node's latest assignment. A node may
// report more than once, because a running module can fail and recover.
func (t *tx) reportInstance(op *commandv1.ReportInstance) *commandv1.Result {
	if res := t.checkNodeIdentity(op.GetNode()); res != nil {
		return res
	}
	if s := op.GetState(); s != instanceSucceeded && s != instanceFailed {
		return invalid("invalid instance state %d: must be SUCCEEDED or FAILED", s)
	}
	old, ok := t.work.instances.get(instanceKey(op.GetModule(), op.GetNode()))
	if !ok || old.GetGeneration() != op.GetGeneration() {
		return staleGeneration("node %q is at generation %d of module %q, but the report is for %d",
			stringsx.Truncate(op.GetNode(), maxText), old.GetGeneration(), stringsx.Truncate(op.GetModule(), maxText), op.GetGeneration())
	}
	if old.GetState() == instanceInit {
		// The instance was reset, and a report about the old attempt must not undo that.
		return staleGeneration("node %q is waiting for a new assignment of module %q", op.GetNode(), op.GetModule())
	}
	row := edit(old)
	row.State, row.Message = op.GetState(), ""
	if row.GetState() != old.GetState() {
		row.Attempts, row.ReportedAt = t.countAttempts(old), t.now()
	}
	row.HasRun = row.GetHasRun() || op.GetState() == instanceSucceeded
	if op.GetState() == instanceFailed {
		row.Message = stringsx.Truncate(op.GetMessage(), maxResultText)
	}
	switch {
	case op.GetState() == instanceSucceeded && old.GetDesiredState() == undeployed:
		drop(t, &t.work.instances, instanceKey(op.GetModule(), op.GetNode())) // the module is gone from the node
	case row.GetState() != old.GetState() || row.GetMessage() != old.GetMessage():
		put(t, &t.work.instances, row)
	}
	return done()
}

// countAttempts returns the attempts of an instance that now leaves its state.
func (t *tx) countAttempts(row *commandv1.InstanceRow) uint32 {
	if row.GetState() == instanceSucceeded && t.now()-row.GetReportedAt() >= healthyPeriod {
		return 1
	}
	return row.GetAttempts()
}

func (t *tx) resetInstances(op *commandv1.ResetInstances) *commandv1.Result {
	if res := t.operatorOnly("module instances"); res != nil {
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
		row.Attempts, row.State = t.countAttempts(row), instanceInit
		put(t, &t.work.instances, row)
	}
}

// resetInstancesOn marks a restarted node's instances for reassignment: its
// programs were unloaded when the process exited.
func (t *tx) resetInstancesOn(node string) {
	for _, row := range slices.Collect(t.work.InstancesOn(node)) {
		t.resetInstance(row)
	}
}

// dropInstancesOn deletes a node's instances and pre-flight results.
func (t *tx) dropInstancesOn(node string) {
	for _, row := range slices.Collect(t.work.InstancesOn(node)) {
		drop(t, &t.work.instances, instanceKind.key(row))
	}
	for m := range t.work.Modules {
		drop(t, &t.work.preflights, instanceKey(m.GetName(), node))
	}
}

func (t *tx) leaderOnly(operation string) *commandv1.Result {
	if t.cmd.GetIdentity() != "" {
		return errorf(commandv1.Code_CODE_PERMISSION_DENIED, "only the leader may %s", operation)
	}
	return nil
}

func staleGeneration(format string, args ...any) *commandv1.Result {
	return errorf(commandv1.Code_CODE_ABORTED, format, args...)
}

// InstancesOf yields the instances of a module in node order.
func (r *Root) InstancesOf(module string) iter.Seq[*commandv1.InstanceRow] {
	return rowsOfModule(&r.instances, module)
}

// rowsOfModule yields a module's rows from a table keyed by instanceKey.
func rowsOfModule[R any](t *table[R], module string) iter.Seq[R] {
	return func(yield func(R) bool) {
		prefix := instanceKey(module, "")
		t.rows.Ascend(prefix, func(key string, s *stored) bool {
			return strings.HasPrefix(key, prefix) && yield(s.row.(R))
		})
	}
}

// InstancesOn yields the instances on a node in module order.
func (r *Root) InstancesOn(node string) iter.Seq[*commandv1.InstanceRow] {
	return r.instances.byIndex(instancesByNode, keyPart(node))
}

// needsAssignment reports whether i, which may be nil, needs a new assignment to
// reach the desired digest and scope.
func needsAssignment(i *commandv1.InstanceRow, digest string, scope *modulev1.Scope) bool {
	switch {
	case i == nil:
		return digest != ""
	case i.GetState() == instanceInit:
		return true
	case digest == "":
		return i.GetDesiredState() != undeployed
	}
	return !isAssigned(i, digest, scope)
}

func isAssigned(i *commandv1.InstanceRow, digest string, scope *modulev1.Scope) bool {
	return i.GetDesiredState() == deployed && i.GetDigest() == digest && proto.Equal(i.GetScope(), scope)
}

// PendingAssignment returns the bundle that a node should run in the module's scope, or "" if it should
// not run the module. due is false if the node already has that assignment or is
// managed by an unfinished rollout.
func (r *Root) PendingAssignment(module, node string) (digest string, due bool) {
	m, ok := r.Module(module)
	if !ok {
		return "", false
	}
	i, _ := r.Instance(module, node)
	if rollout, _ := r.UnfinishedRollout(module); IsReachedBy(rollout, i) {
		return "", false
	}
	row, _ := r.Node(node)
	digest = r.desiredDigest(m, row)
	return digest, needsAssignment(i, digest, m.GetScope()) && !r.IsDeferred(module, node)
}
