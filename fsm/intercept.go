package fsm

import (
	"cmp"
	"fmt"
	"math"
	"net/netip"
	"strings"

	"google.golang.org/protobuf/proto"

	"trivet/internal/http/httpfilter"
	"trivet/internal/stringsx"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// sameRequestWindow is how long an identical CreateIntercept returns the existing
	// intercept. Upstream clients retry without request numbers.
	sameRequestWindow = 30 * 1e9
	// maxFilters bounds each filter list, because conflict checks are quadratic.
	maxFilters = 64
	// maxFilterBytes bounds one filter.
	maxFilterBytes = 1024

	waitingMessage = "Waiting for Agent approval"
)

// InterceptID returns the ID of a session's intercept.
func InterceptID(sessionID, name string) string { return sessionID + ":" + name }

// putIntercept stores an intercept and updates its modification time.
func (t *tx) putIntercept(row *commandv1.InterceptRow) {
	row.ModifiedAt = t.now()
	put(t, &t.work.intercepts, row)
}

// deleteIntercept deletes an intercept and its children.
func (t *tx) deleteIntercept(row *commandv1.InterceptRow) {
	t.recordRemoval(row.GetId())
	for _, child := range t.work.childrenOf(row) {
		drop(t, &t.work.intercepts, child.GetId())
	}
	drop(t, &t.work.intercepts, row.GetId()) // does nothing for a child that went with its parent
	t.dropIdleWorkload(row.GetSpec().GetNamespace(), row.GetSpec().GetWorkload())
}

func (t *tx) createIntercept(op *commandv1.CreateIntercept) *commandv1.Result {
	session, res := t.clientSession(op.GetSessionId())
	if res != nil {
		return res
	}
	if res := t.checkCreateIntercept(session, op); res != nil {
		return res
	}
	parent, res := t.findParent(session, op.GetParent())
	if res != nil {
		return res
	}
	spec := op.GetSpec()
	workload, known := t.work.Workload(spec.GetNamespace(), spec.GetWorkload())
	resolved, resolveErr := resolveSpec(workload, spec)
	id := InterceptID(session.GetId(), spec.GetName())
	if old, ok := t.work.intercepts.get(id); ok {
		if old.GetDisposition() != commandv1.Disposition_DISPOSITION_REMOVED {
			return t.handleDuplicateName(old, spec, resolved)
		}
		drop(t, &t.work.intercepts, id)
	}
	switch {
	// A workload that no node reports may still have sidecar agents.
	case !known && !t.hasAgents(spec.GetNamespace(), spec.GetWorkload()):
		return workloadNotFound(spec.GetNamespace(), spec.GetWorkload())
	case resolveErr != nil:
		return withHint(invalid("%v", resolveErr),
			"specify a port number, or a name that the workload declares; append /TCP or /UDP if it is ambiguous")
	}
	ports, res := t.planChildren(session, workload, resolved)
	if res != nil {
		return res
	}
	if res := checkKeyedPorts(workload, append(ports, resolved)); res != nil {
		return res
	}
	replaced, res := t.findInterceptRoom(session, resolved)
	if res != nil {
		return res
	}
	policy, res := t.work.CheckPolicy(session.GetIdentity(), resolved)
	if res != nil {
		return res
	}
	// This is the last check, because it also writes and a command cannot roll back.
	displaced, res := t.displaceConflicts(session, resolved, id, op.GetForce())
	if res != nil {
		return res
	}
	v := t.initialVerdict(spec)
	row := &commandv1.InterceptRow{
		Id:          id,
		SessionId:   session.GetId(),
		Spec:        resolved,
		PortName:    portNameOf(workload, resolved),
		Disposition: v.disposition,
		Message:     v.message,
		OwnerState:  commandv1.OwnerState_OWNER_STATE_PRESENT,
		Upstream:    session.GetUpstream(),
		CreatedAt:   t.now(),
		LeaseUntil:  t.deadlineAfter(capLease(policy, op.GetLease())),
		Policy:      policy.GetName(),
		Identity:    session.GetIdentity(),
		User:        op.GetUser(),
	}
	if parent != nil {
		// The parent's lease and login cover its children.
		row.Parent, row.LeaseUntil, row.User = parent.GetId(), 0, ""
	}
	t.putIntercept(row)
	t.putChildren(workload, row, ports)
	created := withIntercept(row)
	created.Message = displaced
	// Deleting these first could drop the workload as idle.
	for _, old := range replaced {
		t.deleteIntercept(old)
		addNotice(created, "removed intercept %q of client %q, who is away, to stay within a limit",
			old.GetSpec().GetName(), OwnerName(old))
	}
	return created
}

// checkCreateIntercept makes the checks of a request that do not depend on the workload or on other intercepts.
func (t *tx) checkCreateIntercept(session *commandv1.SessionRow, op *commandv1.CreateIntercept) *commandv1.Result {
	spec := op.GetSpec()
	if res := checkSpec(spec); res != nil {
		return res
	}
	if op.GetLease() < 0 {
		return invalid("lease must not be negative")
	}
	if res := firstRejection(
		t.checkSize("intercept", spec, maxSpecBytes),
		checkLengths("name", spec.GetName(), "client", spec.GetClient(), "agent", spec.GetWorkload(), "namespace", spec.GetNamespace(),
			"mechanism", spec.GetMechanism(), "port identifier", spec.GetPortIdentifier(), "service name", spec.GetServiceName()),
	); res != nil {
		return res
	}
	if session.GetUpstream() && op.GetForce() {
		return reject(commandv1.Code_CODE_PERMISSION_DENIED, ReasonUpstreamNotAllowed,
			"a client without a certificate may not displace an intercept")
	}
	return nil
}

// findParent returns the intercept with the given ID, if session may add a port to it. It returns nil for an empty ID.
func (t *tx) findParent(session *commandv1.SessionRow, id string) (*commandv1.InterceptRow, *commandv1.Result) {
	parent, _ := t.work.intercepts.get(id)
	extensible := parent.GetSessionId() == session.GetId() && parent.GetSpec().GetWholeService() && ClaimsTraffic(parent.GetDisposition())
	if id != "" && !extensible {
		return nil, reject(commandv1.Code_CODE_NOT_FOUND, ReasonInterceptNotFound, "intercept %q not found", id)
	}
	return parent, nil
}

// initialVerdict returns the state of a new intercept. If the agents can serve it, it waits for their review.
func (t *tx) initialVerdict(spec *commandv1.InterceptSpec) verdict {
	if v := t.work.agentCheck(spec.GetNamespace(), spec.GetWorkload())(spec.GetMechanism()); !v.ok() {
		return v
	}
	return verdict{commandv1.Disposition_DISPOSITION_WAITING, waitingMessage}
}

// deadlineAfter returns the time d nanoseconds from now, saturating on overflow, or
// 0 if d is 0.
func (t *tx) deadlineAfter(d int64) int64 {
	switch {
	case d == 0:
		return 0
	case d > math.MaxInt64-t.now():
		return math.MaxInt64
	}
	return t.now() + d
}

// checkSpec validates a spec. The Telepresence contract prescribes the "must not be
// empty" messages and allows an empty name.
func checkSpec(spec *commandv1.InterceptSpec) *commandv1.Result {
	switch {
	case spec.GetClient() == "":
		return invalid("client must not be empty")
	case spec.GetWorkload() == "":
		return invalid("agent must not be empty")
	case spec.GetNamespace() == "":
		return invalid("namespace must not be empty")
	case spec.GetMechanism() == "":
		return invalid("mechanism must not be empty")
	}
	if host := spec.GetTargetHost(); host != "" {
		// A zone is the name of an interface on one machine.
		if addr, err := netip.ParseAddr(host); err != nil || addr.Zone() != "" {
			return invalid("target host must be an IP address")
		}
	}
	if len(spec.GetHeaderFilters()) > maxFilters || len(spec.GetPathFilters()) > maxFilters ||
		len(spec.GetPodPorts()) > maxFilters {
		return invalid("an intercept can have at most %d headers, paths and pod ports each", maxFilters)
	}
	if res := checkFilters(spec); res != nil {
		return res
	}
	return checkPodPorts(spec)
}

// checkFilters validates the header and path filters of a spec.
func checkFilters(spec *commandv1.InterceptSpec) *commandv1.Result {
	headers := make(map[string]string, len(spec.GetHeaderFilters()))
	for name, value := range spec.GetHeaderFilters() {
		if len(name) > maxFilterBytes || len(value) > maxFilterBytes {
			return invalid("a header filter must not be longer than %d bytes", maxFilterBytes)
		}
		headers[strings.ToLower(name)] = value
	}
	if len(headers) < len(spec.GetHeaderFilters()) {
		return invalid("a filter must name each header only once; names ignore case")
	}
	// The value of the method header is a comma-separated list.
	if strings.Count(headers[httpfilter.MethodHeader], ",") >= maxFilters {
		return invalid("an intercept can have at most %d methods", maxFilters)
	}
	for _, p := range spec.GetPathFilters() {
		if len(p) > maxFilterBytes {
			return invalid("a path filter must not be longer than %d bytes", maxFilterBytes)
		}
	}
	return nil
}

// handleDuplicateName returns the result of creating an intercept whose name is in
// use.
func (t *tx) handleDuplicateName(
	old *commandv1.InterceptRow, spec, resolved *commandv1.InterceptSpec,
) *commandv1.Result {
	// A client with carriers numbers its retries, and may mean another lease.
	if !spec.GetCarriers() && t.now()-old.GetCreatedAt() < sameRequestWindow &&
		(proto.Equal(old.GetSpec(), spec) || proto.Equal(old.GetSpec(), resolved)) {
		return withIntercept(old)
	}
	return withHint(reject(commandv1.Code_CODE_ALREADY_EXISTS, ReasonInterceptExists,
		"Intercept named %q already exists", spec.GetName()),
		"remove it first or choose another name")
}

func (t *tx) hasAgents(namespace, workload string) bool {
	for range t.work.AgentsOf(namespace, workload) {
		return true
	}
	return false
}

// displaceConflicts deactivates all conflicting intercepts or rejects the command.
// Their owners must be away, and force is required unless the caller abandoned
// them or they have lapsed. notice describes them for the caller.
func (t *tx) displaceConflicts(
	session *commandv1.SessionRow, spec *commandv1.InterceptSpec, id string, force bool,
) (notice string, res *commandv1.Result) {
	all := t.work.conflicts(spec, id)
	for _, c := range all {
		mayDisplace := force || c.abandonedBy(session, spec) || c.lapsed(session, t.now())
		if !c.Displaceable() || !mayDisplace {
			return "", c.resultFor(session, spec)
		}
	}
	var notices []string
	for _, c := range all {
		if now, _ := t.work.intercepts.get(c.With.GetId()); !ClaimsTraffic(now.GetDisposition()) {
			continue // displaced with its family
		}
		notices = append(notices, t.displaceFamily(c, session, spec, id)...)
	}
	return strings.Join(notices, "; "), nil
}

// displaceFamily deactivates the existing intercept of c and its family, in favor of the new intercept with the
// given spec and ID. It returns the notices for the caller.
func (t *tx) displaceFamily(c *Conflict, session *commandv1.SessionRow, spec *commandv1.InterceptSpec, id string) (notices []string) {
	for _, row := range t.work.Family(c.With) {
		if !ClaimsTraffic(row.GetDisposition()) {
			continue
		}
		row = edit(row)
		row.Disposition = commandv1.Disposition_DISPOSITION_AGENT_ERROR
		row.Message = fmt.Sprintf("Displaced by intercept %q of client %q while its owner was away",
			id, spec.GetClient())
		if row.GetSpec().GetCarriers() && row.GetParent() == "" {
			// The lease removes the row. Another user gets time to read the message.
			row.LeaseUntil = t.now()
			if !c.abandonedBy(session, spec) {
				row.LeaseUntil += revokedRetention
			}
		}
		clearAgent(row)
		t.putIntercept(row)
		if row.GetParent() == "" { // users do not know the children
			notices = append(notices, fmt.Sprintf("displaced intercept %q of client %q, who is away", row.GetId(), OwnerName(row)))
		}
	}
	return notices
}

// removeIntercept deletes an intercept by session and name or, for operators, by
// ID.
func (t *tx) removeIntercept(op *commandv1.RemoveIntercept) *commandv1.Result {
	if op.GetId() != "" {
		return t.removeByID(op.GetId())
	}
	session, ok := t.work.sessions.get(op.GetSessionId())
	if !ok {
		return reject(commandv1.Code_CODE_NOT_FOUND, ReasonSessionNotFound,
			"Client session %q not found", op.GetSessionId())
	}
	if !t.mayActFor(session.GetIdentity()) {
		return sessionNotOwned(session.GetId())
	}
	row, ok := t.work.intercepts.get(InterceptID(session.GetId(), op.GetName()))
	if !ok || row.GetParent() != "" {
		// Children are invisible to the owner.
		return done()
	}
	t.deleteIntercept(row)
	return withIntercept(row)
}

func (t *tx) removeByID(id string) *commandv1.Result {
	row, ok := t.work.intercepts.get(id)
	if !ok {
		return reject(commandv1.Code_CODE_NOT_FOUND, ReasonInterceptNotFound,
			"intercept %q not found", id)
	}
	if role, _ := RoleOf(t.cmd.GetIdentity()); role != roleOperator &&
		!t.mayActFor(row.GetIdentity()) {
		return sessionNotOwned(row.GetSessionId())
	}
	t.deleteIntercept(row)
	return withIntercept(row)
}

// setIntercept applies a decision of the intercept's actor, unless the row has
// changed since the actor read it.
func (t *tx) setIntercept(op *commandv1.SetIntercept) *commandv1.Result {
	old, ok := t.work.intercepts.get(op.GetId())
	if !ok {
		return reject(commandv1.Code_CODE_NOT_FOUND, ReasonInterceptNotFound,
			"intercept %q not found", op.GetId())
	}
	if op.GetRevoke() && old.GetCreateRevision() <= op.GetSeenModifyRevision() {
		// A revocation must not lose a race with other changes. It skips only a newer intercept
		// of the same ID.
		t.revokeIntercept(old, op.GetMessage(), op.GetHint())
		return done()
	}
	if old.GetModifyRevision() != op.GetSeenModifyRevision() {
		return reject(commandv1.Code_CODE_ABORTED, ReasonConflict,
			"intercept %q was changed: modify revision is %d, not %d",
			op.GetId(), old.GetModifyRevision(), op.GetSeenModifyRevision())
	}
	if op.GetRemove() {
		t.deleteIntercept(old)
		return withIntercept(old)
	}
	row := edit(old)
	if op.GetDisposition() != commandv1.Disposition_DISPOSITION_UNSPECIFIED {
		row.Disposition, row.Message = op.GetDisposition(), op.GetMessage()
	}
	if ClaimsTraffic(row.GetDisposition()) && !ClaimsTraffic(old.GetDisposition()) {
		// Another intercept may have claimed the port while this one was inactive.
		if c := t.work.conflictOf(row); c != nil {
			return c.result()
		}
	}
	switch state := op.GetOwnerState(); {
	case state == commandv1.OwnerState_OWNER_STATE_UNSPECIFIED:
	case state == commandv1.OwnerState_OWNER_STATE_REARMING && !ClaimsTraffic(row.GetDisposition()):
		// An inactive intercept needs no new approval.
		row.OwnerState = commandv1.OwnerState_OWNER_STATE_PRESENT
	default:
		row.OwnerState = state
	}
	if away := commandv1.OwnerState_OWNER_STATE_AWAY; row.GetOwnerState() == away && old.GetOwnerState() != away {
		row.AwaySince = t.now()
		row.Pods = nil // they stop redirecting
	}
	row.User = cmp.Or(op.GetUser(), row.GetUser())
	if proto.Equal(row, old) {
		return withIntercept(old)
	}
	t.putIntercept(row)
	return withIntercept(row)
}

// revokedRetention is how long the owner of a revoked intercept has to learn the reason.
const revokedRetention = 60 * 1e9

// revokeIntercept ends an intercept and its children. The contract has no disposition for
// this; BAD_ARGS is final and makes upstream clients show the message.
func (t *tx) revokeIntercept(old *commandv1.InterceptRow, message, hint string) {
	if old.GetRevoked() {
		return
	}
	for _, row := range t.work.Family(old) {
		row = edit(row)
		row.Revoked, row.Disposition, row.Message = true, commandv1.Disposition_DISPOSITION_BAD_ARGS, stringsx.Truncate(message, maxLine)
		row.Environment, row.SealedEnvironment, row.Metadata, row.Mounts = nil, nil, nil, nil
		row.EnvironmentWarning, row.EnvironmentError = "", ""
		row.OwnerState = commandv1.OwnerState_OWNER_STATE_PRESENT
		if row.GetParent() == "" {
			row.LeaseUntil = t.deadlineAfter(revokedRetention)
		}
		clearAgent(row)
		row.Hint = stringsx.Truncate(hint, maxLine)
		t.putIntercept(row)
	}
}
