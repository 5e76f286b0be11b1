package fsm

import (
	"fmt"
	"testing"
	"time"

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

func TestAuditFloodEvictsItself(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	recordMany(r, lifecycle, 100, "evidence", cycleIdentities(pki.RoleOperator, "olga", 1))
	recordMany(r, lifecycle, 10, "evidence", cycleIdentities(pki.RoleViewer, "eve", 1))
	for _, flood := range []struct {
		action   string
		identity func(int) string
	}{
		{"node.rows", cycleIdentities(pki.RoleViewer, "eve", 1)},
		{"node.start", cycleIdentities(pki.RoleNode, "n", 5)},
		{"client.arrive", cycleIdentities(pki.RoleClient, "compat:127.0.0.1:", auditShort)},
		{"identity.login", cycleIdentities(pki.RoleClient, pki.KubernetesName("system:serviceaccount:shop:sa"), auditShort)},
		{actionUseToken, cycleIdentities(pki.RoleClient, "guess", auditShort)},
	} {
		recordMany(r, lifecycle, auditShort, flood.action, flood.identity)
		if kept, all := countRecords(r, lifecycle, "evidence"), r.m.Root().Len(TableAudit); kept != 110 || all != auditShort {
			t.Fatalf("after a flood of %s: kept %d other records among %d, want 110 among %d", flood.action, kept, all, auditShort)
		}
	}

	// The shares are now tied, and a restored replica must break the ties in the same way.
	restored := restoreFixture(t, snapshotOf(t, r.m))
	for _, replica := range []*fixture{r, restored} {
		recordMany(replica, lifecycle, 103, "later", cycleIdentities(pki.RoleNode, "n", 7))
	}
	checkSameState(t, r.m.Root(), restored.m.Root())

	r.advance(24 * time.Hour)
	recordMany(r, lifecycle, 110, "later", cycleIdentities(pki.RoleNode, "n", 1))
	if n := countRecords(r, lifecycle, "evidence"); n != 0 {
		t.Errorf("%d outdated records remain, want 0", n)
	}
	if err := r.m.Root().Verify(); err != nil {
		t.Error(err)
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
	r.advance(89 * 24 * time.Hour)
	head := flood(auditLong + 4)
	if head.GetOldest() != 1 || head.GetDropped() != 5 || head.GetDroppedSource() != "viewer eve0" {
		t.Fatalf("head = %v, want 5 of the viewer's records dropped", head)
	}
	for _, foreign := range []*commandv1.AuditHead{
		{Class: lifecycle}, {Class: action, Number: head.GetNumber() + 1}, {Class: action, Number: 1, Hash: []byte("x")}, {Class: action, Dropped: 6},
	} {
		if got := mark(foreign); got != ReasonAuditReplaced {
			t.Errorf("marking %v: reason %q, want %s", foreign, got, ReasonAuditReplaced)
		}
	}
	if got := mark(head); got != "" || countRecords(r, security, "audit.export") != 1 {
		t.Fatalf("marking the head: reason %q, want success and a record", got)
	}
	if head = flood(10); head.GetDropped() != 5 || head.GetDroppedAtExport() != 5 || head.GetOldest() == 1 {
		t.Errorf("head = %v, want only exported records evicted, the outdated one first", head)
	}
}
