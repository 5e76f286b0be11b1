package fsm

import (
	"bytes"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	commandv1 "trivet/proto/trivet/command/v1"
)

// agentPrefix is the prefix of every agent session ID.
const agentPrefix = "agent:"

// NodeAgentProduct is the product of the agents that trivet's nodes run.
const NodeAgentProduct = "trivet"

// IsNodeAgent reports whether row is the session of an agent that one of trivet's nodes runs.
func IsNodeAgent(row *commandv1.SessionRow) bool {
	return !row.GetUpstream() && row.GetAgent().GetProduct() == NodeAgentProduct
}

func (t *tx) arriveAgent(op *commandv1.ArriveAgent) *commandv1.Result {
	info := op.GetInfo()
	if res := checkAgent(info); res != nil {
		return res
	}
	id, res := t.agentID(op)
	if res != nil {
		return res
	}
	old, live := t.work.sessions.get(id)
	if live && !t.mayActFor(old.GetIdentity()) {
		return sessionNotOwned(id)
	}
	if res := firstRejection(t.checkPodReported(info), t.checkMayHost(info.GetNamespace(), info.GetPodIp())); res != nil {
		return res
	}
	if ip := t.work.checkedPodIP(info, info.GetPodIp()); ip != info.GetPodIp() {
		op, info = edit(op), edit(info)
		op.Info, info.PodIp = info, ip
	}
	sealed := op.GetSealedEnvironments()
	if res := t.checkAgentLimits(id, info, sealed, live); res != nil {
		return res
	}
	row := old
	// An arrival that changes nothing must not wake the watchers.
	if !live || !proto.Equal(old.GetAgent(), info) || !bytes.Equal(old.GetSealedEnvironments(), sealed) {
		row = t.putAgent(id, old, op, sealed)
	}
	var lostAgents map[string]bool
	if live && agentRestarted(old.GetAgent(), info) {
		lostAgents = map[string]bool{id: true}
	}
	prev := old.GetAgent()
	moved := live && (prev.GetNamespace() != info.GetNamespace() || prev.GetName() != info.GetName())
	if moved {
		// The previous workload has lost this agent.
		t.recheckIntercepts(prev.GetNamespace(), prev.GetName(), map[string]bool{id: true})
	}
	t.recheckIntercepts(info.GetNamespace(), info.GetName(), lostAgents)
	return withSession(row)
}

// checkAgentLimits rejects oversized agent information and enforces the limit on
// agents per node.
func (t *tx) checkAgentLimits(id string, info *commandv1.AgentInfo, sealed []byte, live bool) *commandv1.Result {
	if res := firstRejection(
		checkEnvironmentSize(info, sealed),
		t.checkSize("agent information", info, maxAgentBytes),
		checkLengths("name", info.GetName(), "namespace", info.GetNamespace(), "product", info.GetProduct(), "version", info.GetVersion(),
			"pod name", info.GetPodName(), "pod UID", info.GetPodUid(), "pod IP", info.GetPodIp(),
			"session id", strings.TrimPrefix(id, agentPrefix)),
	); res != nil || live {
		return res
	}
	return t.checkAgentCount()
}

// checkEnvironmentSize rejects an agent that is too large only because of its
// environments, so that it can retry without them.
func checkEnvironmentSize(info *commandv1.AgentInfo, sealed []byte) *commandv1.Result {
	if res := checkSealedSize(sealed); res != nil {
		return res
	}
	size := proto.Size(info)
	if size <= maxAgentBytes {
		return nil
	}
	bare := edit(info)
	bare.Environment, bare.Containers = nil, nil
	if rest := proto.Size(bare); rest <= maxAgentBytes {
		return environmentSizeError(size-rest, maxAgentBytes-rest)
	}
	return nil
}

// checkAgent validates an agent. The Telepresence contract prescribes the
// messages and their order.
func checkAgent(info *commandv1.AgentInfo) *commandv1.Result {
	switch {
	case info.GetName() == "":
		return invalid("name must not be empty")
	case info.GetNamespace() == "":
		return invalid("namespace must not be empty")
	case info.GetProduct() == "":
		return invalid("product must not be empty")
	case info.GetVersion() == "":
		return invalid("version must not be empty")
	case len(info.GetMechanisms()) == 0:
		return invalid("mechanisms must not be empty")
	}
	for i, m := range info.GetMechanisms() {
		switch {
		case m.GetName() == "":
			return invalid("mechanism %d: name must not be empty", i+1)
		case m.GetProduct() == "":
			return invalid("mechanism %d: product must not be empty", i+1)
		case m.GetVersion() == "":
			return invalid("mechanism %d: version must not be empty", i+1)
		}
	}
	return nil
}

// agentID returns the session ID of an arriving agent: its previous ID, one derived
// from its pod UID, or a new one.
func (t *tx) agentID(op *commandv1.ArriveAgent) (string, *commandv1.Result) {
	hint, uid := op.GetSessionId(), op.GetInfo().GetPodUid()
	switch {
	case hint == "" && uid != "":
		return agentPrefix + uid, nil
	case hint == "" && t.cmd.GetStampedId() == "":
		return "", stampMissing()
	case hint == "":
		return agentPrefix + t.cmd.GetStampedId(), nil
	case !strings.HasPrefix(hint, agentPrefix) || hint == agentPrefix:
		return "", invalid("agent session id %q must start with %q", hint, agentPrefix)
	case uid != "" && hint != agentPrefix+uid:
		return "", invalid("agent session id %q does not belong to pod %q", hint, uid)
	}
	return hint, nil
}

// checkPodReported restricts a node to agents for pods that it has reported.
func (t *tx) checkPodReported(info *commandv1.AgentInfo) *commandv1.Result {
	role, node := RoleOf(t.cmd.GetIdentity())
	if role != roleNode {
		return nil
	}
	workload, _ := t.work.Workload(info.GetNamespace(), info.GetName())
	known := false
	for _, pod := range workload.GetPods() {
		same := pod.GetUid() == info.GetPodUid()
		if info.GetPodUid() == "" && workload.GetKubernetes() == nil {
			same = pod.GetName() == info.GetPodName()
		}
		if same && pod.GetNode() == node && !pod.GetSidecar() {
			return nil
		}
		known = known || same
	}
	if !known {
		t.record = recordNever // an agent that starts with its pod can overtake the node's report
	}
	return withHint(errorf(commandv1.Code_CODE_PERMISSION_DENIED,
		"node %q has not reported pod %q (uid %q) of workload %s/%s", node, info.GetPodName(),
		info.GetPodUid(), info.GetNamespace(), info.GetName()),
		"report the node's workloads before its agents arrive")
}

func (t *tx) putAgent(
	id string, old *commandv1.SessionRow, op *commandv1.ArriveAgent, sealed []byte,
) *commandv1.SessionRow {
	var row *commandv1.SessionRow
	if old != nil {
		row = edit(old)
	} else {
		row = &commandv1.SessionRow{
			Id:        id,
			Kind:      commandv1.SessionKind_SESSION_KIND_AGENT,
			Identity:  t.cmd.GetIdentity(),
			Upstream:  op.GetUpstream(),
			CreatedAt: t.now(),
		}
		if op.GetInfo().GetPodUid() != "" {
			row.Generation = commandv1.Generation_GENERATION_MODERN
		}
	}
	row.Agent, row.SealedEnvironments = op.GetInfo(), sealed
	put(t, &t.work.sessions, row)
	return row
}

// agentRestarted reports whether a session now belongs to a different agent
// process, which invalidates its approvals.
func agentRestarted(prev, cur *commandv1.AgentInfo) bool {
	return prev.GetPodIp() != cur.GetPodIp() || prev.GetPodName() != cur.GetPodName() ||
		prev.GetApiPort() != cur.GetApiPort() || prev.GetSftpPort() != cur.GetSftpPort() ||
		prev.GetFtpPort() != cur.GetFtpPort()
}

// A verdict explains why a workload's agents cannot serve an intercept. The zero
// value means that they can.
type verdict struct {
	disposition commandv1.Disposition
	message     string
}

func (v verdict) ok() bool { return v.disposition == commandv1.Disposition_DISPOSITION_UNSPECIFIED }

// agentCheck scans a workload's agents and returns a function that gives the
// verdict for a mechanism. The Telepresence contract prescribes the messages.
func (r *Root) agentCheck(namespace, workload string) func(mechanism string) verdict {
	var first *commandv1.AgentInfo
	var firstRole string
	consistent := true
	for session := range r.AgentsOf(namespace, workload) {
		role, _ := RoleOf(session.GetIdentity())
		if first == nil {
			first, firstRole = session.GetAgent(), role
			continue
		}
		// Nodes differ in version during an upgrade, and one node must not disable the other nodes.
		if (role != roleNode || firstRole != roleNode) && !agentsCompatible(first, session.GetAgent()) {
			consistent = false
			break
		}
	}
	return func(mechanism string) verdict {
		noAgent := commandv1.Disposition_DISPOSITION_NO_AGENT
		switch {
		case first == nil:
			return verdict{noAgent, `No agent found for "` + workload + `"` + r.explainNoAgent(namespace, workload)}
		case !consistent:
			return verdict{noAgent, `Agents for "` + workload + `" are not consistent`}
		case !slices.ContainsFunc(first.GetMechanisms(), func(m *commandv1.AgentInfo_Mechanism) bool {
			return m.GetName() == mechanism
		}):
			return verdict{
				commandv1.Disposition_DISPOSITION_NO_MECHANISM,
				`Agents for "` + workload + `" do not have mechanism "` + mechanism + `"`,
			}
		}
		return verdict{}
	}
}

// agentsCompatible reports whether two agents of a workload are interchangeable.
func agentsCompatible(a, b *commandv1.AgentInfo) bool {
	return a.GetProduct() == b.GetProduct() && a.GetVersion() == b.GetVersion() &&
		maps.Equal(mechanismSet(a), mechanismSet(b))
}

// mechanismSet returns the product and the version of each mechanism, by name.
func mechanismSet(a *commandv1.AgentInfo) map[string][2]string {
	set := make(map[string][2]string, len(a.GetMechanisms()))
	for _, m := range a.GetMechanisms() {
		set[m.GetName()] = [2]string{m.GetProduct(), m.GetVersion()}
	}
	return set
}

// recheckIntercepts updates a workload's intercepts after its agents have changed.
// lostAgents is true for the sessions of the agents that left or restarted.
func (t *tx) recheckIntercepts(namespace, workload string, lostAgents map[string]bool) {
	rows := slices.Collect(t.work.InterceptsFor(namespace, workload))
	if len(rows) == 0 {
		return
	}
	check := t.work.agentCheck(namespace, workload)
	for _, row := range rows {
		// An agent whose pod has left the intercepted Service is lost to that intercept.
		lost := t.work.listOutsideService(row.GetSpec())
		if len(lost) == 0 {
			lost = lostAgents
		} else {
			maps.Copy(lost, lostAgents)
		}
		t.applyVerdict(row, check(row.GetSpec().GetMechanism()), lost)
	}
}

// applyVerdict updates the disposition of one intercept.
func (t *tx) applyVerdict(row *commandv1.InterceptRow, v verdict, lostAgents map[string]bool) {
	lost := lostAgents[row.GetAgentSessionId()]
	cur := verdict{row.GetDisposition(), row.GetMessage()}
	next := cur.next(v, lost)
	regainsClaim := !ClaimsTraffic(cur.disposition) && ClaimsTraffic(next.disposition)
	if regainsClaim && t.work.conflictOf(row) != nil {
		// Another intercept has claimed the traffic since.
		next = cur
	}
	if next == cur && !lost {
		t.forgetPods(row, lostAgents)
		return
	}
	row = edit(row)
	row.Disposition, row.Message = next.disposition, next.message
	clearAgent(row)
	t.putIntercept(row)
}

// next returns the disposition that follows v given the latest verdict. lost reports
// whether the serving agent is gone.
func (v verdict) next(latest verdict, lost bool) verdict {
	waiting := verdict{disposition: commandv1.Disposition_DISPOSITION_WAITING}
	switch v.disposition {
	case commandv1.Disposition_DISPOSITION_REMOVED, commandv1.Disposition_DISPOSITION_NO_CLIENT,
		commandv1.Disposition_DISPOSITION_NO_PORTS, commandv1.Disposition_DISPOSITION_BAD_ARGS:
		return v
	case commandv1.Disposition_DISPOSITION_NO_AGENT:
		if latest.ok() {
			return waiting
		}
	default:
		if latest.ok() && lost && ClaimsTraffic(v.disposition) {
			return waiting
		}
		if latest.ok() {
			return v
		}
	}
	return latest
}

// clearAgent clears the serving agent, its address and the pods' reports.
func clearAgent(row *commandv1.InterceptRow) {
	row.AgentSessionId, row.Hint, row.Pods = "", "", nil
	row.PodIp, row.PodName = "", ""
	row.ApiPort, row.SftpPort, row.FtpPort = 0, 0, 0
}
