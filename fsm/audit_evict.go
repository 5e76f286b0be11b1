package fsm

import (
	"bytes"
	"slices"

	commandv1 "trivet/proto/trivet/command/v1"
)

// evictAudit drops the oldest record of a class that is over its capacity, and updates the
// unpublished head. See ADR 35.
func (t *tx) evictAudit(head *commandv1.AuditHead) {
	if countRetained(head) <= auditCapacity(head.GetClass()) {
		return
	}
	drop(t, &t.work.audit, auditKey(head.GetClass(), head.GetOldest()))
	if head.GetOldest() > head.GetExported() {
		head.Dropped++
	}
	head.Oldest++
}

// countRetained returns the number of records that head, which may be nil, covers.
func countRetained(head *commandv1.AuditHead) uint64 {
	if head.GetNumber() == 0 {
		return 0
	}
	return head.GetNumber() - head.GetOldest() + 1
}

func (t *tx) markAuditExported(op *commandv1.MarkAuditExported) *commandv1.Result {
	heads := slices.Clone(t.work.meta.GetAudit())
	for _, seen := range op.GetHeads() {
		head, at := auditHead(heads, seen.GetClass())
		row, retained := t.work.audit.get(auditKey(seen.GetClass(), seen.GetNumber()))
		ahead := seen.GetNumber() > head.GetNumber() || seen.GetDropped() > head.GetDropped()
		diverged := retained && !bytes.Equal(row.GetHash(), seen.GetHash())
		if head == nil || ahead || diverged {
			return withHint(reject(commandv1.Code_CODE_ABORTED, ReasonAuditReplaced, "the export does not match the audit log"), "export it again")
		}
		head = edit(head)
		head.Exported, head.DroppedAtExport = max(head.GetExported(), seen.GetNumber()), max(head.GetDroppedAtExport(), seen.GetDropped())
		heads[at] = head
	}
	t.work.meta.Audit, t.record = heads, recordAlways
	return done()
}
