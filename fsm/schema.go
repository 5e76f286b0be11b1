package fsm

import (
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	commandv1 "trivet/proto/trivet/command/v1"
)

// tables holds the entire state except the meta row. A new table needs a [Table] number, a kind,
// and a line in newTables, allTables and publish.
type tables struct {
	sessions   table[*commandv1.SessionRow]
	intercepts table[*commandv1.InterceptRow]
	nodes      table[*commandv1.NodeRow]
	workloads  table[*commandv1.WorkloadRow]
	identities table[*commandv1.IdentityRow]
	tokens     table[*commandv1.TokenRow]
	configs    table[*commandv1.ConfigRow]
	servers    table[*commandv1.ServerRow]
	writers    table[*writer]
	results    table[*storedResult]
	keys       table[*commandv1.KeyRow]
	policies   table[*commandv1.PolicyRow]
	removals   table[*commandv1.RemovalRow]
	bundles    table[*commandv1.BundleRow]
	modules    table[*commandv1.ModuleRow]
	instances  table[*commandv1.InstanceRow]
	rollouts   table[*commandv1.RolloutRow]
	preflights table[*commandv1.PreflightRow]
	departed   table[*commandv1.RemovedNodeRow]
	questions  table[*commandv1.QuestionRow]
	parts      table[*commandv1.PartRow]
}

func newTables() tables {
	return tables{
		sessions:   newTable(sessionKind),
		intercepts: newTable(interceptKind),
		nodes:      newTable(nodeKind),
		workloads:  newTable(workloadKind),
		identities: newTable(identityKind),
		tokens:     newTable(tokenKind),
		configs:    newTable(configKind),
		servers:    newTable(serverKind),
		writers:    newTable(writerKind),
		results:    newTable(resultKind),
		keys:       newTable(keyKind),
		policies:   newTable(policyKind),
		removals:   newTable(removalKind),
		bundles:    newTable(bundleKind),
		modules:    newTable(moduleKind),
		instances:  newTable(instanceKind),
		rollouts:   newTable(rolloutKind),
		preflights: newTable(preflightKind),
		departed:   newTable(removedNodeKind),
		questions:  newTable(questionKind),
		parts:      newTable(partKind),
	}
}

func (t *tables) publish(prev *tables) tables {
	return tables{
		sessions:   t.sessions.publish(&prev.sessions),
		intercepts: t.intercepts.publish(&prev.intercepts),
		nodes:      t.nodes.publish(&prev.nodes),
		workloads:  t.workloads.publish(&prev.workloads),
		identities: t.identities.publish(&prev.identities),
		tokens:     t.tokens.publish(&prev.tokens),
		configs:    t.configs.publish(&prev.configs),
		servers:    t.servers.publish(&prev.servers),
		writers:    t.writers.publish(&prev.writers),
		results:    t.results.publish(&prev.results),
		keys:       t.keys.publish(&prev.keys),
		policies:   t.policies.publish(&prev.policies),
		removals:   t.removals.publish(&prev.removals),
		bundles:    t.bundles.publish(&prev.bundles),
		modules:    t.modules.publish(&prev.modules),
		instances:  t.instances.publish(&prev.instances),
		rollouts:   t.rollouts.publish(&prev.rollouts),
		preflights: t.preflights.publish(&prev.preflights),
		departed:   t.departed.publish(&prev.departed),
		questions:  t.questions.publish(&prev.questions),
		parts:      t.parts.publish(&prev.parts),
	}
}

// An anyTable is a table of any kind of row.
type anyTable interface {
	id() Table
	len() int
	fork()
	verify(*verifier)
	// write and load handle only rows that are messages.
	write(*frameWriter)
	load(*loader, *commandv1.SnapshotRecord) error
	// diff takes the same table of an earlier state.
	diff(d *differ, from anyTable)
}

// allTables yields the tables in the order of snapshots and of [Diff].
func (t *tables) allTables(yield func(anyTable) bool) {
	for _, each := range [...]anyTable{
		&t.sessions, &t.intercepts, &t.nodes, &t.workloads, &t.identities, &t.tokens, &t.configs, &t.servers,
		&t.writers, &t.results, &t.keys, &t.policies, &t.removals,
		&t.bundles, &t.modules, &t.instances, &t.rollouts, &t.preflights, &t.departed, &t.questions, &t.parts,
	} {
		if !yield(each) {
			return
		}
	}
}

// findTable returns the first table with an ID, or nil.
func (t *tables) findTable(id Table) anyTable {
	for each := range t.allTables {
		if each.id() == id {
			return each
		}
	}
	return nil
}

// protoRow is a row stored as a protobuf message.
type protoRow interface {
	proto.Message
	GetCreateRevision() uint64
	GetModifyRevision() uint64
}

// rowKind describes a table whose rows are messages.
func rowKind[T any, R interface {
	*T
	protoRow
}](id Table, key func(R) string, index ...func(R, func(string))) *kind[R] {
	fields := R(nil).ProtoReflect().Descriptor().Fields()
	createField, modifyField := fields.ByName("create_revision"), fields.ByName("modify_revision")
	return &kind[R]{
		id:     id,
		tag:    byte(id),
		newRow: func() R { return new(T) },
		key:    key,
		encode: func(e *encoder, row R) { e.message(row.ProtoReflect()) },
		stamp: func(row R, create, modify uint64) {
			m := row.ProtoReflect()
			m.Set(createField, protoreflect.ValueOfUint64(create))
			m.Set(modifyField, protoreflect.ValueOfUint64(modify))
		},
		revisions: func(row R) (create, modify uint64) {
			return row.GetCreateRevision(), row.GetModifyRevision()
		},
		index: index,
	}
}

// Positions of the secondary indexes in their tables.
const (
	sessionsByIdentity = 0
	agentsByWorkload   = 1

	interceptsBySession  = 0
	interceptsByWorkload = 1
	interceptsByParent   = 2

	workloadsByNode = 0

	writersByUse = 0

	instancesByNode = 0

	rolloutsByModule = 0
)

var sessionKind = rowKind(
	TableSessions,
	(*commandv1.SessionRow).GetId,
	func(row *commandv1.SessionRow, emit func(string)) { // sessionsByIdentity
		emit(keyPart(row.GetIdentity()))
	},
	func(row *commandv1.SessionRow, emit func(string)) { // agentsByWorkload
		if a := row.GetAgent(); a != nil {
			emit(keyPart(a.GetNamespace()) + keyPart(a.GetName()))
		}
	},
)

var interceptKind = rowKind(
	TableIntercepts,
	(*commandv1.InterceptRow).GetId,
	func(row *commandv1.InterceptRow, emit func(string)) { // interceptsBySession
		emit(keyPart(row.GetSessionId()))
	},
	func(row *commandv1.InterceptRow, emit func(string)) { // interceptsByWorkload
		emit(keyPart(row.GetSpec().GetNamespace()) + keyPart(row.GetSpec().GetWorkload()))
	},
	func(row *commandv1.InterceptRow, emit func(string)) { // interceptsByParent
		if row.GetParent() != "" {
			emit(keyPart(row.GetParent()))
		}
	},
)

var nodeKind = rowKind(TableNodes, (*commandv1.NodeRow).GetName)

// workloadKey is unambiguous because names cannot contain slashes.
func workloadKey(namespace, name string) string { return namespace + "/" + name }

var workloadKind = rowKind(
	TableWorkloads,
	func(row *commandv1.WorkloadRow) string {
		return workloadKey(row.GetNamespace(), row.GetName())
	},
	func(row *commandv1.WorkloadRow, emit func(string)) { // workloadsByNode
		// The pods are sorted by node.
		last := ""
		for _, pod := range row.GetPods() {
			if node := pod.GetNode(); node != last {
				emit(keyPart(node))
				last = node
			}
		}
	},
)

var identityKind = rowKind(TableIdentities, (*commandv1.IdentityRow).GetUri)

var tokenKind = rowKind(TableTokens, (*commandv1.TokenRow).GetId)

var configKind = rowKind(TableConfig, (*commandv1.ConfigRow).GetKey)

var serverKind = rowKind(TableServers, (*commandv1.ServerRow).GetId)

var keyKind = rowKind(TableKeys, (*commandv1.KeyRow).GetId)

var policyKind = rowKind(TablePolicies, (*commandv1.PolicyRow).GetName)

var bundleKind = rowKind(TableBundles, (*commandv1.BundleRow).GetDigest)

var moduleKind = rowKind(TableModules, (*commandv1.ModuleRow).GetName)

// instanceKey returns the key of an instance or, with an empty node, the key prefix
// of a module. Names cannot contain slashes.
func instanceKey(module, node string) string { return module + "/" + node }

var instanceKind = rowKind(
	TableInstances,
	func(row *commandv1.InstanceRow) string { return instanceKey(row.GetModule(), row.GetNode()) },
	func(row *commandv1.InstanceRow, emit func(string)) { // instancesByNode
		emit(keyPart(row.GetNode()))
	},
)

var rolloutKind = rowKind(
	TableRollouts,
	(*commandv1.RolloutRow).GetId,
	func(row *commandv1.RolloutRow, emit func(string)) { // rolloutsByModule, oldest first
		emit(keyPart(row.GetModule()) + bigEndian(row.GetCreateRevision()))
	},
)

var preflightKind = rowKind(
	TablePreflights,
	func(row *commandv1.PreflightRow) string { return instanceKey(row.GetModule(), row.GetNode()) },
)

var questionKind = rowKind(TableQuestions, (*commandv1.QuestionRow).GetId)
