package fsm

import (
	"fmt"
	"testing"

	"trivet/internal/auth/pki"
	commandv1 "trivet/proto/trivet/command/v1"
)

// recordMany appends n records in one entry. identity names the caller of each.
func recordMany(r *fixture, class commandv1.AuditClass, n int, action string, identity func(int) string) {
	var commands []*commandv1.Command
	for i := range n {
		commands = append(commands, r.stamp(&commandv1.Command{
			Identity: identity(i), Op: &commandv1.Command_RecordAudit{RecordAudit: &commandv1.RecordAudit{Class: class, Action: action}},
		}))
	}
	r.applyEntry(commands...)
}

// cycleIdentities returns n identities in turn.
func cycleIdentities(role pki.Role, prefix string, n int) func(int) string {
	return func(i int) string { return pki.ID{Cluster: "c", Role: role, Name: fmt.Sprint(prefix, i%n)}.String() }
}

func countRecords(r *fixture, class commandv1.AuditClass, action string) (n int) {
	for row := range r.m.Root().Audit(class, 0) {
		if row.GetAction() == action {
			n++
		}
	}
	return n
}

func TestSpentTokenCannotFloodTheAuditLog(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	r.mustApply(&commandv1.Command{Op: &commandv1.Command_CreateToken{CreateToken: &commandv1.CreateToken{
		Id: "t", SecretHash: secretHash("s"), Role: "client", NameGlob: "*", Uses: 1, Ttl: 1e15,
	}}})
	for i := range 10 * maxDenials {
		r.identity = fmt.Sprint("spiffe://c/client/name-", i)
		r.applyOne(&commandv1.Command{Op: &commandv1.Command_ConsumeToken{ConsumeToken: &commandv1.ConsumeToken{
			Id: "t", SecretHash: secretHash("s"), Role: "client", Name: fmt.Sprint("name-", i), KeyDigest: secretHash("k"),
		}}})
	}
	if n := countRecords(r, security, actionUseToken); n != 1+maxDenials {
		t.Errorf("got %d records, want one use and %d denials", n, maxDenials)
	}
}

func TestAuditCountsUnexportedDrops(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	flood := func(n int) *commandv1.AuditHead {
		recordMany(r, action, n, "flood", cycleIdentities(pki.RoleViewer, "eve", 1))
		head, _ := auditHead(r.m.Root().Meta().GetAudit(), action)
		return head
	}
	mark := func(h *commandv1.AuditHead) string {
		return r.applyOne(&commandv1.Command{Op: &commandv1.Command_MarkAuditExported{
			MarkAuditExported: &commandv1.MarkAuditExported{Heads: []*commandv1.AuditHead{h}},
		}}).GetReason()
	}
	recordMany(r, action, 1, "evidence", cycleIdentities(pki.RoleOperator, "olga", 1))
	head := flood(auditLong + 4)
	if head.GetOldest() != 6 || head.GetDropped() != 5 {
		t.Fatalf("head = %v, want the 5 oldest records dropped", head)
	}
	for _, foreign := range []*commandv1.AuditHead{
		{Class: lifecycle}, {Class: action, Number: head.GetNumber() + 1}, {Class: action, Number: 6, Hash: []byte("x")}, {Class: action, Dropped: 6},
	} {
		if got := mark(foreign); got != ReasonAuditReplaced {
			t.Errorf("marking %v: reason %q, want %s", foreign, got, ReasonAuditReplaced)
		}
	}
	if got := mark(head); got != "" || countRecords(r, security, "audit.export") != 1 {
		t.Fatalf("marking the head: reason %q, want success and a record", got)
	}
	if head = flood(10); head.GetDropped() != 5 || head.GetDroppedAtExport() != 5 || head.GetOldest() != 16 {
		t.Errorf("head = %v, want only exported records evicted", head)
	}
	checkSameState(t, r.m.Root(), restoreFixture(t, snapshotOf(t, r.m)).m.Root())
}
