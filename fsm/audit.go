package fsm

import (
	"fmt"
	"slices"
	"strings"

	"trivet/internal/auth/auditchain"
	commandv1 "trivet/proto/trivet/command/v1"
)

// The number of audit records retained per class. Security events and user actions
// stay long enough to be exported; lifecycle records are plentiful and less
// valuable.
const (
	auditLong  = 10_000
	auditShort = 2_000
)

// maxAuditText bounds each string in a record, in bytes.
const maxAuditText = 1024

// auditClasses are the classes that have a chain.
var auditClasses = [...]commandv1.AuditClass{security, action, lifecycle}

// auditCapacity returns the number of records retained for a class, or 0 for an
// invalid class.
func auditCapacity(class commandv1.AuditClass) uint64 {
	switch class {
	case security, action:
		return auditLong
	case lifecycle:
		return auditShort
	}
	return 0
}

// AuditClassName returns the name that users know a class by, such as "security".
func AuditClassName(class commandv1.AuditClass) string {
	return strings.ToLower(strings.TrimPrefix(class.String(), "AUDIT_CLASS_"))
}

func auditKey(class commandv1.AuditClass, number uint64) string {
	return string(rune('0'+class)) + bigEndian(number)
}

var auditKind = &kind[*commandv1.AuditRow]{
	id:     TableAudit,
	tag:    byte(TableAudit),
	newRow: func() *commandv1.AuditRow { return new(commandv1.AuditRow) },
	key:    func(row *commandv1.AuditRow) string { return auditKey(row.GetClass(), row.GetNumber()) },
	encode: func(e *encoder, row *commandv1.AuditRow) {
		// The hash already covers the other fields.
		e.bytes(row.GetHash())
	},
	stamp: func(row *commandv1.AuditRow, create, modify uint64) {
		row.CreateRevision, row.ModifyRevision = create, modify
	},
	revisions: func(row *commandv1.AuditRow) (create, modify uint64) {
		return row.GetCreateRevision(), row.GetModifyRevision()
	},
	silent: true,
}

// planAudit returns the class and the text of the applied command's audit record. The
// action is empty if the command needs none.
func (t *tx) planAudit(op *applier, res *commandv1.Result) (class commandv1.AuditClass, text auditText) {
	if op == nil || res.GetRepeated() {
		return class, text
	}
	class = op.class
	if x := t.cmd.GetRecordAudit(); x != nil {
		class = x.GetClass()
	}
	if t.cmd.GetSetIntercept().GetRevoke() {
		class = action
	}
	if auditCapacity(class) == 0 {
		return class, text
	}
	suffix := ""
	switch res.GetCode() {
	case commandv1.Code_CODE_OK:
		if !t.shouldAudit() {
			return class, text
		}
	case commandv1.Code_CODE_PERMISSION_DENIED:
		n := t.countRecentDenials(class)
		if n >= maxDenials || res.GetReason() == ReasonIdentityDenied {
			return class, text
		}
		if n == maxDenials-1 {
			suffix = denialsSuppressed
		}
	default:
		return class, text
	}
	text = t.describeCommand(res)
	text.detail = truncate(text.detail, maxAuditText) + suffix
	return class, text
}

// audit appends an audit record for the applied command, if it needs one.
func (t *tx) audit(op *applier, res *commandv1.Result) {
	class, text := t.planAudit(op, res)
	if text.action == "" {
		return
	}
	head, at := auditHead(t.work.meta.GetAudit(), class)
	row := &commandv1.AuditRow{
		Class: class, Number: head.GetNumber() + 1, Revision: t.revision(), Time: t.now(), Identity: t.cmd.GetIdentity(),
		Action: truncate(text.action, maxAuditText), Subject: truncate(text.subject, maxAuditText), Code: res.GetCode(), Reason: res.GetReason(),
		Detail: text.detail, PreviousHash: head.GetHash(),
	}
	row.Hash = auditchain.Hash(row)
	put(t, &t.work.audit, row)
	next := &commandv1.AuditHead{
		Class: class, Number: row.GetNumber(), Hash: row.GetHash(), Oldest: max(head.GetOldest(), 1),
		Exported: head.GetExported(), Dropped: head.GetDropped(), DroppedAtExport: head.GetDroppedAtExport(),
	}
	t.evictAudit(next)
	// The slice is shared with published roots.
	heads := slices.Clone(t.work.meta.GetAudit())
	if at < 0 {
		heads = append(heads, next)
	} else {
		heads[at] = next
	}
	t.work.meta.Audit = heads
}

func auditHead(heads []*commandv1.AuditHead, class commandv1.AuditClass) (*commandv1.AuditHead, int) {
	for i, h := range heads {
		if h.GetClass() == class {
			return h, i
		}
	}
	return nil, -1
}

// Audit yields the records of a class whose numbers are greater than after, oldest
// first.
func (r *Root) Audit(class commandv1.AuditClass, after uint64) func(yield func(*commandv1.AuditRow) bool) {
	return func(yield func(*commandv1.AuditRow) bool) {
		r.audit.ascend(auditKey(class, after+1), func(row *commandv1.AuditRow) bool {
			return row.GetClass() == class && yield(row)
		})
	}
}

const (
	actionUseToken        = "token.use"
	actionRemoveIntercept = "intercept.remove"
	// removalLookback is the number of recent actions that InterceptRemover searches.
	removalLookback = 256
)

// InterceptRemover returns the identity that recently deleted an intercept, or "".
func (r *Root) InterceptRemover(id string) (identity string) {
	head, _ := auditHead(r.meta.GetAudit(), action)
	for row := range r.Audit(action, max(head.GetNumber(), removalLookback)-removalLookback) {
		if row.GetSubject() != id || row.GetCode() != commandv1.Code_CODE_OK {
			continue
		}
		identity = ""
		if row.GetAction() == actionRemoveIntercept {
			identity = row.GetIdentity()
		}
	}
	return identity
}

// auditProblems yields inconsistencies in the audit chains.
func (r *Root) auditProblems(yield func(string) bool) {
	total := 0
	for _, class := range auditClasses {
		head, _ := auditHead(r.meta.GetAudit(), class)
		var rows []*commandv1.AuditRow
		for row := range r.Audit(class, 0) {
			rows = append(rows, row)
		}
		total += len(rows)
		n := head.GetNumber()
		startsAtOldest := len(rows) > 0 && rows[0].GetNumber() == head.GetOldest()
		if uint64(len(rows)) != countRetained(head) || (n > 0 && !startsAtOldest) {
			if !yield(fmt.Sprintf("audit class %v has %d records, but its head covers %d from %d to %d", class, len(rows), countRetained(head), head.GetOldest(), n)) {
				return
			}
			continue
		}
		if err := auditchain.Verify(rows, head); err != nil && !yield(fmt.Sprintf("audit class %v: %v", class, err)) {
			return
		}
	}
	if total != r.audit.rows.Len() {
		yield("an audit record has an unknown class")
	}
}
