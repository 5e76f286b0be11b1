//go:build linux

package engine

import (
	"trivet/cluster/audit"
	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
)

// auditCommitted logs a command that went through the Raft log. Only the server that proposed
// the command calls it, so neither replicas nor a replay add lines.
func (e *Engine) auditCommitted(cmd *commandv1.Command, res *commandv1.Result) {
	if res.GetAudit() != nil {
		e.cfg.Audit.Write(toAuditEvent(cmd, res))
	}
}

// auditUnstored logs a command that admit has answered: a denial, a retry, or a token that is
// used again with the same key. Its caller can repeat it at will. res may be nil.
func (e *Engine) auditUnstored(cmd *commandv1.Command, res *commandv1.Result) {
	if res.GetAudit() == nil {
		return
	}
	event := toAuditEvent(cmd, res)
	if !res.GetRepeated() {
		event.Revision = 0 // the revision is that of an unrelated command
	}
	e.cfg.Audit.WriteRecurring(event)
}

// auditUnknown logs a command that was sent but not answered. Otherwise a caller could hide a
// change by canceling its call.
func (e *Engine) auditUnknown(cmd *commandv1.Command) {
	preview, err := dryRun(e.Root(), cmd)
	res := preview.Result
	switch {
	case err != nil:
		// The command cannot be described, but a corrected build may still apply it.
		e.cfg.Audit.Write(audit.Event{Identity: cmd.GetIdentity(), Action: fsm.OperationName(cmd), Outcome: audit.Unknown})
	case res.GetAudit() == nil:
		// The command is not one that is audited.
	case res.GetRepeated():
		e.auditCommitted(cmd, res) // the local state already has its result
	case res.GetCode() != commandv1.Code_CODE_OK:
		e.auditUnstored(cmd, res)
	default:
		event := toAuditEvent(cmd, res)
		event.Outcome, event.Revision = audit.Unknown, 0
		e.cfg.Audit.Write(event)
	}
}

// toAuditEvent converts a result that has an audit text, and so is a success or a denial.
func toAuditEvent(cmd *commandv1.Command, res *commandv1.Result) audit.Event {
	text := res.GetAudit()
	event := audit.Event{
		Identity: cmd.GetIdentity(), Action: text.GetAction(), Subject: text.GetSubject(), Detail: text.GetDetail(),
	}
	if res.GetCode() == commandv1.Code_CODE_OK {
		event.Revision = res.GetRevision()
	} else {
		event.Outcome, event.Reason = audit.Denied, res.GetReason()
	}
	return event
}
