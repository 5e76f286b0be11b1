package fsm

import (
	"cmp"
	"fmt"
	"strings"

	"trivet/internal/module/modscope"
	"trivet/internal/stringsx"
	commandv1 "trivet/proto/trivet/command/v1"
)

// systemConfig is the prefix of trivet's own configuration keys.
const systemConfig = "trivet/"

// Bounds of the subject and the detail of an audit text, in bytes.
const maxAuditSubject, maxAuditDetail = 512, 1024

// auditMode determines whether a command is audited.
type auditMode uint8

const (
	// recordChange, the default, audits a command that changed a row.
	recordChange auditMode = iota
	recordAlways
	recordNever
)

// describeForAudit returns the audit text of the applied command, or nil if it needs none.
func (t *tx) describeForAudit(res *commandv1.Result) *commandv1.AuditText {
	if !t.isAudited(res) {
		return nil
	}
	text := t.describeCommand(res)
	if text.action == "" {
		return nil
	}
	return &commandv1.AuditText{
		Action:  text.action,
		Subject: stringsx.Truncate(text.subject, maxAuditSubject), Detail: stringsx.Truncate(text.detail, maxAuditDetail),
	}
}

// isAudited selects changes and, of the rejections, only permission denials.
func (t *tx) isAudited(res *commandv1.Result) bool {
	if res.GetCode() != commandv1.Code_CODE_OK {
		return res.GetCode() == commandv1.Code_CODE_PERMISSION_DENIED && t.record != recordNever
	}
	changed := len(t.events) > t.start
	return t.record == recordAlways || (t.record == recordChange && changed)
}

// auditText is the description of a command. Its action is empty if the command is not audited.
type auditText struct{ action, subject, detail string }

// describeCommand returns the audit text for the applied command. It must not
// include environments, configuration values, token secrets or keys.
func (t *tx) describeCommand(res *commandv1.Result) auditText {
	switch op := t.cmd.GetOp().(type) {
	case *commandv1.Command_PutServer:
		server := op.PutServer.GetServer()
		return auditText{action: "server.start", subject: cmp.Or(server.GetName(), server.GetId()), detail: server.GetVersion()}
	case *commandv1.Command_RaiseEpoch:
		return auditText{action: "cluster.recover", subject: fmt.Sprint("epoch ", op.RaiseEpoch.GetEpoch())}
	case *commandv1.Command_RemoveServer:
		return auditText{action: "server.remove", subject: op.RemoveServer.GetId(), detail: res.GetServer().GetName()}
	case *commandv1.Command_SetLimits:
		return auditText{action: "limits.set", detail: describeLimits(op.SetLimits.GetLimits())}

	case *commandv1.Command_PutIdentity:
		if s := op.PutIdentity.GetScope(); s != nil {
			scope := fmt.Sprintf("namespaces %v, subnets %v", s.GetNamespaces(), s.GetSubnets())
			return auditText{action: "identity.restrict", subject: op.PutIdentity.GetUri(), detail: scope}
		}
		verb := "identity.allow"
		if op.PutIdentity.GetDenied() {
			verb = "identity.deny"
		}
		return auditText{action: verb, subject: op.PutIdentity.GetUri(), detail: op.PutIdentity.GetReason()}
	case *commandv1.Command_CreateToken:
		x := op.CreateToken
		return auditText{
			action:  "token.create",
			subject: x.GetId(),
			detail:  fmt.Sprintf("role %s, names %q, uses %d", x.GetRole(), x.GetNameGlob(), x.GetUses()),
		}
	case *commandv1.Command_ConsumeToken:
		return auditText{
			action:  "token.use",
			subject: op.ConsumeToken.GetId(),
			detail:  op.ConsumeToken.GetRole() + "/" + op.ConsumeToken.GetName(),
		}
	case *commandv1.Command_RevokeToken:
		return auditText{action: "token.revoke", subject: op.RevokeToken.GetId()}
	case *commandv1.Command_PutKey:
		detail := op.PutKey.GetKey().GetKind()
		if op.PutKey.GetKey().GetActive() {
			detail += ", active"
		}
		if op.PutKey.GetRetirement() != nil {
			detail += ", others retired"
		}
		return auditText{action: "key.put", subject: op.PutKey.GetKey().GetId(), detail: detail}
	case *commandv1.Command_PutPolicy:
		return auditText{action: "policy.put", subject: op.PutPolicy.GetPolicy().GetName()}
	case *commandv1.Command_DeletePolicy:
		return auditText{action: "policy.delete", subject: op.DeletePolicy.GetName()}
	}
	if r := t.describeModuleCommand(res); r.action != "" {
		return r
	}
	return t.describeResourceCommand(res)
}

// describeModuleCommand handles bundles, modules, rollouts and questions.
func (t *tx) describeModuleCommand(res *commandv1.Result) auditText {
	switch op := t.cmd.GetOp().(type) {
	case *commandv1.Command_PutBundle:
		x := op.PutBundle
		return auditText{
			action:  "bundle.push",
			subject: x.GetDigest(),
			detail:  strings.TrimSpace(x.GetModule() + " " + x.GetVersion()),
		}
	case *commandv1.Command_UndeployModule:
		return auditText{action: "module.undeploy", subject: op.UndeployModule.GetName()}
	case *commandv1.Command_DeleteModule:
		return auditText{action: "module.delete", subject: op.DeleteModule.GetName()}
	case *commandv1.Command_StartRollout:
		text := auditText{action: "rollout.start", subject: op.StartRollout.GetModule(), detail: op.StartRollout.GetDigest()}
		if scope := res.GetRollout().GetScope(); scope != nil {
			text.detail += " for " + modscope.Describe(scope)
		}
		return text
	case *commandv1.Command_PutQuestion:
		x := op.PutQuestion
		return auditText{action: "question.start", subject: x.GetModule(), detail: x.GetId() + " for " + modscope.Describe(x.GetScope())}
	case *commandv1.Command_EndQuestion:
		return auditText{action: "question.end", subject: res.GetQuestion().GetModule(), detail: op.EndQuestion.GetId()}
	case *commandv1.Command_ControlRollout:
		return describeRollout(res.GetRollout(), op.ControlRollout.GetId())
	case *commandv1.Command_AdvanceRollout:
		if op.AdvanceRollout.GetStep() != commandv1.AdvanceRollout_STEP_COUNT { // which changes nothing for users
			return describeRollout(res.GetRollout(), op.AdvanceRollout.GetId())
		}
	}
	return auditText{}
}

// describeRollout describes a rollout's new state. row is nil if the command was
// rejected.
func describeRollout(row *commandv1.RolloutRow, id string) auditText {
	if row == nil {
		return auditText{action: "rollout.change", subject: id}
	}
	state := strings.TrimPrefix(row.GetState().String(), "ROLLOUT_STATE_")
	detail := fmt.Sprintf("%s %s, wave %d of %d", row.GetToDigest(), state, row.GetWave()+1, len(row.GetWaves()))
	if row.GetMessage() != "" {
		detail += ": " + row.GetMessage()
	}
	return auditText{action: "rollout.change", subject: row.GetModule(), detail: detail}
}

// describeResourceCommand handles configuration, sessions and nodes.
func (t *tx) describeResourceCommand(res *commandv1.Result) auditText {
	switch op := t.cmd.GetOp().(type) {
	case *commandv1.Command_PutConfig:
		// User keys are too frequently written to audit.
		if strings.HasPrefix(op.PutConfig.GetKey(), systemConfig) {
			return auditText{action: "config.put", subject: op.PutConfig.GetKey()}
		}
	case *commandv1.Command_DeleteConfig:
		if strings.HasPrefix(op.DeleteConfig.GetKey(), systemConfig) {
			return auditText{action: "config.delete", subject: op.DeleteConfig.GetKey()}
		}

	case *commandv1.Command_ArriveClient:
		text := auditText{action: "client.arrive", subject: t.cmd.GetStampedId(), detail: op.ArriveClient.GetInfo().GetName()}
		if msg := res.GetMessage(); msg != "" {
			text.detail += ": " + msg
		}
		return text
	case *commandv1.Command_ArriveAgent:
		info := op.ArriveAgent.GetInfo()
		return auditText{
			action:  "agent.arrive",
			subject: info.GetNamespace() + "/" + info.GetName(),
			detail:  cmp.Or(res.GetMessage(), info.GetPodName()),
		}
	case *commandv1.Command_Depart:
		return auditText{action: "session.depart", subject: op.Depart.GetSessionId()}
	case *commandv1.Command_ExpireSessions:
		return auditText{action: "session.expire", detail: t.describeDeletedSessions()}

	case *commandv1.Command_PutNode:
		return auditText{
			action:  "node.start",
			subject: op.PutNode.GetNode().GetName(),
			detail:  op.PutNode.GetNode().GetVersion(),
		}
	case *commandv1.Command_DrainNode:
		if op.DrainNode.GetUndo() {
			return auditText{action: "node.undrain", subject: op.DrainNode.GetName()}
		}
		return auditText{action: "node.drain", subject: op.DrainNode.GetName()}
	case *commandv1.Command_RemoveNode:
		return auditText{action: "node.remove", subject: op.RemoveNode.GetName()}
	case *commandv1.Command_UninstallAgents:
		return auditText{
			action:  "agent.uninstall",
			subject: op.UninstallAgents.GetNamespace(),
			detail:  strings.Join(op.UninstallAgents.GetNames(), " "),
		}
	case *commandv1.Command_EnsureAgent:
		return auditText{action: "agent.ensure", subject: op.EnsureAgent.GetNamespace() + "/" + op.EnsureAgent.GetName()}
	}
	return t.describeInterceptCommand(res)
}

// describeInterceptCommand handles intercepts. It returns the zero value for any other command.
func (t *tx) describeInterceptCommand(res *commandv1.Result) auditText {
	switch op := t.cmd.GetOp().(type) {
	case *commandv1.Command_CreateIntercept:
		spec := op.CreateIntercept.GetSpec()
		text := auditText{
			action:  "intercept.create",
			subject: InterceptID(op.CreateIntercept.GetSessionId(), spec.GetName()),
			detail:  spec.GetNamespace() + "/" + spec.GetWorkload(),
		}
		if op.CreateIntercept.GetForce() {
			text.action = "intercept.create.force"
		}
		if spec.GetReconnect() {
			text.detail += " --reconnect"
		}
		if msg := res.GetMessage(); msg != "" {
			text.detail += ": " + msg
		}
		return text
	case *commandv1.Command_RemoveIntercept:
		id := op.RemoveIntercept.GetId()
		if id == "" {
			id = InterceptID(op.RemoveIntercept.GetSessionId(), op.RemoveIntercept.GetName())
		}
		return auditText{action: "intercept.remove", subject: id}
	case *commandv1.Command_SetIntercept:
		if op.SetIntercept.GetRevoke() {
			return auditText{action: "intercept.revoke", subject: op.SetIntercept.GetId(), detail: op.SetIntercept.GetMessage()}
		}
		if op.SetIntercept.GetRemove() {
			return auditText{action: "intercept.end", subject: op.SetIntercept.GetId()}
		}
	}
	return auditText{}
}

// describeDeletedSessions lists the sessions that the command deleted.
func (t *tx) describeDeletedSessions() string {
	var ids []string
	for _, e := range t.events[t.start:] {
		if e.Table == TableSessions && e.Op == Delete {
			ids = append(ids, e.Key)
		}
	}
	return fmt.Sprintf("%d sessions: %s", len(ids), strings.Join(ids, " "))
}

// describeLimits lists the limits that are set explicitly.
func describeLimits(l *commandv1.Limits) string {
	var out []string
	fields := l.ProtoReflect().Descriptor().Fields()
	for i := range fields.Len() {
		if fd := fields.Get(i); l.ProtoReflect().Has(fd) {
			out = append(out, fmt.Sprintf("%s=%d", fd.JSONName(), l.ProtoReflect().Get(fd).Uint()))
		}
	}
	if len(out) == 0 {
		return "defaults"
	}
	return strings.Join(out, " ")
}
