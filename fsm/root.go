package fsm

import (
	"iter"

	commandv1 "trivet/proto/trivet/command/v1"
)

// Position identifies a Raft log entry.
type Position struct{ Index, Term uint64 }

// Root is the immutable state after one log entry. It is safe for concurrent use.
// The rows that it returns are shared and must not be modified.
//
// Methods that take a yield function are iterators in key order:
//
//	for row := range root.Sessions { ... }
type Root struct {
	revision uint64
	position Position
	history  History
	// commandVersion is the highest command version applied.
	commandVersion uint32
	meta           *commandv1.MetaRow
	sum            sum
	// epoch counts the machine's restores.
	epoch uint64
	// The total sizes of stored results and configuration values.
	dedupeBytes, configBytes int
	// limits includes the defaults.
	limits *commandv1.Limits
	// bounds is set only in the working root.
	bounds dedupeBounds

	tables
}

func newRoot() *Root {
	return &Root{meta: &commandv1.MetaRow{}, limits: DefaultLimits(), bounds: defaultBounds, tables: newTables()}
}

// publish returns an immutable copy of a working root.
func (r *Root) publish(prev *Root) *Root {
	return &Root{
		revision:       r.revision,
		position:       r.position,
		history:        r.history,
		commandVersion: r.commandVersion,
		meta: &commandv1.MetaRow{
			ClusterId:      r.meta.GetClusterId(),
			DedupeKey:      r.meta.GetDedupeKey(),
			RestoreEpoch:   r.meta.GetRestoreEpoch(),
			Time:           r.meta.GetTime(),
			Limits:         r.meta.GetLimits(),
			SteadyTime:     r.meta.GetSteadyTime(),
			ClockOffset:    r.meta.GetClockOffset(),
			Distrust:       r.meta.GetDistrust(),
			Origin:         r.meta.GetOrigin(),
			RestoredUpload: r.meta.GetRestoredUpload(),
		},
		sum:         r.sum,
		epoch:       r.epoch,
		dedupeBytes: r.dedupeBytes,
		configBytes: r.configBytes,
		limits:      r.limits,
		tables:      r.tables.publish(&prev.tables),
	}
}

// Revision returns the number of commands applied, including rejected and repeated
// ones.
func (r *Root) Revision() uint64 { return r.revision }

// Epoch returns how often the machine's state had been replaced as a whole. Within one machine,
// the epoch and revision identify a state.
func (r *Root) Epoch() uint64 { return r.epoch }

// Position returns the position of the last applied log entry.
func (r *Root) Position() Position { return r.position }

// CommandVersion returns the highest command version applied.
func (r *Root) CommandVersion() uint32 { return r.commandVersion }

// Meta returns the cluster's metadata. Its dedupe key is secret.
func (r *Root) Meta() *commandv1.MetaRow { return r.meta }

// Session returns a session by id.
func (r *Root) Session(id string) (*commandv1.SessionRow, bool) { return r.sessions.get(id) }

// Intercept returns an intercept by id, "<client session id>:<name>".
func (r *Root) Intercept(id string) (*commandv1.InterceptRow, bool) { return r.intercepts.get(id) }

// Node returns a node by name.
func (r *Root) Node(name string) (*commandv1.NodeRow, bool) { return r.nodes.get(name) }

// Workload returns a workload as nodes have reported it.
func (r *Root) Workload(namespace, name string) (*commandv1.WorkloadRow, bool) {
	return r.workloads.get(workloadKey(namespace, name))
}

// Config returns a configuration entry.
func (r *Root) Config(key string) (*commandv1.ConfigRow, bool) { return r.configs.get(key) }

// Identity returns the denial status of an identity. Most identities have no row.
func (r *Root) Identity(uri string) (*commandv1.IdentityRow, bool) { return r.identities.get(uri) }

// Token returns an enrollment token by its public ID.
func (r *Root) Token(id string) (*commandv1.TokenRow, bool) { return r.tokens.get(id) }

// Server returns a server by its Raft id.
func (r *Root) Server(id string) (*commandv1.ServerRow, bool) { return r.servers.get(id) }

// Key returns a cluster key by ID. Its private part is sealed.
func (r *Root) Key(id string) (*commandv1.KeyRow, bool) { return r.keys.get(id) }

// Policy returns a policy by name.
func (r *Root) Policy(name string) (*commandv1.PolicyRow, bool) { return r.policies.get(name) }

// Bundle returns a bundle by digest, "sha256:…".
func (r *Root) Bundle(digest string) (*commandv1.BundleRow, bool) { return r.bundles.get(digest) }

// Module returns a module by name.
func (r *Root) Module(name string) (*commandv1.ModuleRow, bool) { return r.modules.get(name) }

// Instance returns the instance of a module on a node.
func (r *Root) Instance(module, node string) (*commandv1.InstanceRow, bool) {
	return r.instances.get(instanceKey(module, node))
}

// Rollout returns a rollout by id.
func (r *Root) Rollout(id string) (*commandv1.RolloutRow, bool) { return r.rollouts.get(id) }

// Bundles yields all bundles, by digest.
func (r *Root) Bundles(yield func(*commandv1.BundleRow) bool) { r.bundles.all(yield) }

// Modules yields all modules, by name.
func (r *Root) Modules(yield func(*commandv1.ModuleRow) bool) { r.modules.all(yield) }

// Instances yields all module instances, by module and node.
func (r *Root) Instances(yield func(*commandv1.InstanceRow) bool) { r.instances.all(yield) }

// Preflights yields all pre-flight results, by module and node.
func (r *Root) Preflights(yield func(*commandv1.PreflightRow) bool) { r.preflights.all(yield) }

// Rollouts yields all rollouts, by id.
func (r *Root) Rollouts(yield func(*commandv1.RolloutRow) bool) { r.rollouts.all(yield) }

// Keys yields all keys of the cluster.
func (r *Root) Keys(yield func(*commandv1.KeyRow) bool) { r.keys.all(yield) }

// Policies yields all policies, by name.
func (r *Root) Policies(yield func(*commandv1.PolicyRow) bool) { r.policies.all(yield) }

// Sessions yields all sessions, agents and clients.
func (r *Root) Sessions(yield func(*commandv1.SessionRow) bool) { r.sessions.all(yield) }

// Intercepts yields all intercepts.
func (r *Root) Intercepts(yield func(*commandv1.InterceptRow) bool) { r.intercepts.all(yield) }

// Nodes yields all nodes.
func (r *Root) Nodes(yield func(*commandv1.NodeRow) bool) { r.nodes.all(yield) }

// Workloads yields all workloads, by namespace and name.
func (r *Root) Workloads(yield func(*commandv1.WorkloadRow) bool) { r.workloads.all(yield) }

// Configs yields all configuration entries.
func (r *Root) Configs(yield func(*commandv1.ConfigRow) bool) { r.configs.all(yield) }

// Identities yields the identities that have a row.
func (r *Root) Identities(yield func(*commandv1.IdentityRow) bool) { r.identities.all(yield) }

// Tokens yields all enrollment tokens.
func (r *Root) Tokens(yield func(*commandv1.TokenRow) bool) { r.tokens.all(yield) }

// Servers yields all registered servers.
func (r *Root) Servers(yield func(*commandv1.ServerRow) bool) { r.servers.all(yield) }

// Len returns the number of rows in a table. For TableDedupe it counts writers.
func (r *Root) Len(t Table) int {
	if t == TableMeta {
		return 1
	}
	if found := r.findTable(t); found != nil {
		return found.len()
	}
	return 0
}

// AgentsOf yields the agent sessions of a workload, by session id.
func (r *Root) AgentsOf(namespace, workload string) iter.Seq[*commandv1.SessionRow] {
	return r.sessions.byIndex(agentsByWorkload, keyPart(namespace)+keyPart(workload))
}

// AgentsIn yields the agent sessions of a namespace.
func (r *Root) AgentsIn(namespace string) iter.Seq[*commandv1.SessionRow] {
	return r.sessions.byIndex(agentsByWorkload, keyPart(namespace))
}

// SessionsOf yields the sessions that an identity holds, by session id.
func (r *Root) SessionsOf(identity string) iter.Seq[*commandv1.SessionRow] {
	return r.sessions.byIndex(sessionsByIdentity, keyPart(identity))
}

// InterceptsOf yields the intercepts that a client session owns, by id.
func (r *Root) InterceptsOf(sessionID string) iter.Seq[*commandv1.InterceptRow] {
	return r.intercepts.byIndex(interceptsBySession, keyPart(sessionID))
}

// InterceptsFor yields the intercepts of a workload, by id.
func (r *Root) InterceptsFor(namespace, workload string) iter.Seq[*commandv1.InterceptRow] {
	return r.intercepts.byIndex(interceptsByWorkload, keyPart(namespace)+keyPart(workload))
}

// WorkloadsOn yields the workloads that have a pod on a node.
func (r *Root) WorkloadsOn(node string) iter.Seq[*commandv1.WorkloadRow] {
	return r.workloads.byIndex(workloadsByNode, keyPart(node))
}
