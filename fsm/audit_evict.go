package fsm

import (
	"bytes"
	"cmp"
	"container/heap"
	"slices"

	"trivet/internal/auth/tenant"
	commandv1 "trivet/proto/trivet/command/v1"
)

// A full class evicts its oldest record once that has reached one of these ages, in
// nanoseconds. Otherwise identities that are long gone would come to fill the log.
const (
	auditShortAge = 24 * 3600 * 1e9 // exported records and lifecycle records
	auditLongAge  = 90 * auditShortAge
)

// makeAuditRoom accounts for the appended row in the unpublished head. If the class is
// full, it evicts a record; see ADR 35.
func (t *tx) makeAuditRoom(head *commandv1.AuditHead, row *commandv1.AuditRow) {
	class := head.GetClass()
	if head.GetRetained() < auditCapacity(class) {
		head.Retained++
		return
	}
	shares := t.work.auditShares[class]
	if shares == nil {
		shares = newAuditShares(t.work, class)
		t.work.auditShares[class] = shares
	} else {
		shares.add(row)
	}
	victim, _ := t.work.audit.get(auditKey(class, head.GetOldest()))
	if !t.isOutdated(head, victim) {
		victim, _ = t.work.audit.get(auditKey(class, shares.chooseVictim()))
	}
	shares.remove(victim)
	drop(t, &t.work.audit, auditKey(class, victim.GetNumber()))
	if victim.GetNumber() > head.GetExported() {
		head.Dropped++
		head.DroppedSource = auditSource(victim)
	}
	if victim.GetNumber() == head.GetOldest() {
		for next := range t.work.Audit(class, victim.GetNumber()) {
			head.Oldest = next.GetNumber()
			break
		}
	}
}

func (t *tx) isOutdated(head *commandv1.AuditHead, row *commandv1.AuditRow) bool {
	age := t.now() - row.GetTime()
	expendable := row.GetClass() == lifecycle || row.GetNumber() <= head.GetExported()
	return age >= auditLongAge || (expendable && age >= auditShortAge)
}

// auditSource returns the name of the share that a record counts against. That is its
// tenant, except that the holder of a token can make up names.
func auditSource(row *commandv1.AuditRow) string {
	switch {
	case row.GetAction() == actionUseToken:
		return "token " + row.GetSubject()
	case row.GetIdentity() == "":
		return "the leader"
	}
	return tenant.Of(row.GetIdentity())
}

// auditShares indexes the records of a full class by source and action. Its choices
// depend only on the retained records, so a restored replica makes the same ones.
type auditShares struct {
	bySource map[string]*auditShare
	largest  shareHeap
}

// An auditShare holds the records of one source.
type auditShare struct {
	actions []auditQueue // there are only a few dozen actions
	count   int
	oldest  uint64
	index   int // in the heap
}

// An auditQueue holds the numbers of an action's records, oldest first. It is never empty.
type auditQueue struct {
	action  string
	numbers []uint64
}

func newAuditShares(r *Root, class commandv1.AuditClass) *auditShares {
	s := &auditShares{bySource: map[string]*auditShare{}}
	for row := range r.Audit(class, 0) {
		s.add(row)
	}
	return s
}

// add indexes row, which must be the newest.
func (s *auditShares) add(row *commandv1.AuditRow) {
	source := auditSource(row)
	share := s.bySource[source]
	if share == nil {
		share = &auditShare{oldest: row.GetNumber()}
		s.bySource[source] = share
		heap.Push(&s.largest, share)
	}
	i := share.findAction(row.GetAction())
	if i < 0 {
		i, share.actions = len(share.actions), append(share.actions, auditQueue{action: row.GetAction()})
	}
	share.actions[i].numbers = append(share.actions[i].numbers, row.GetNumber())
	share.count++
	heap.Fix(&s.largest, share.index)
}

// remove forgets row, which must be the oldest of its source and action.
func (s *auditShares) remove(row *commandv1.AuditRow) {
	source := auditSource(row)
	share := s.bySource[source]
	if share.count == 1 {
		heap.Remove(&s.largest, share.index)
		delete(s.bySource, source)
		return
	}
	i := share.findAction(row.GetAction())
	share.actions[i].numbers = share.actions[i].numbers[1:]
	if len(share.actions[i].numbers) == 0 {
		share.actions = slices.Delete(share.actions, i, i+1)
	}
	share.count--
	share.oldest = slices.MinFunc(share.actions, compareOldest).numbers[0]
	heap.Fix(&s.largest, share.index)
}

// chooseVictim returns the oldest record of the largest source's most frequent action.
// Ties go to the older record, so the newest record is never chosen.
func (s *auditShares) chooseVictim() uint64 {
	return slices.MinFunc(s.largest[0].actions, func(a, b auditQueue) int {
		return cmp.Or(len(b.numbers)-len(a.numbers), compareOldest(a, b))
	}).numbers[0]
}

func (s *auditShare) findAction(action string) int {
	return slices.IndexFunc(s.actions, func(q auditQueue) bool { return q.action == action })
}

func compareOldest(a, b auditQueue) int { return cmp.Compare(a.numbers[0], b.numbers[0]) }

// shareHeap implements heap.Interface, with the largest and then oldest share on top.
type shareHeap []*auditShare

func (h shareHeap) Len() int { return len(h) }

func (h shareHeap) Less(i, j int) bool {
	return cmp.Or(h[j].count-h[i].count, cmp.Compare(h[i].oldest, h[j].oldest)) < 0
}

func (h shareHeap) Swap(i, j int) {
	h[i], h[j] = h[j], h[i]
	h[i].index, h[j].index = i, j
}

func (h *shareHeap) Push(x any) {
	x.(*auditShare).index = len(*h)
	*h = append(*h, x.(*auditShare))
}

func (h *shareHeap) Pop() any {
	last := len(*h) - 1
	share := (*h)[last]
	*h = slices.Delete(*h, last, last+1)
	return share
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
