package fsm

import (
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"trivet/internal/auth/auditchain"
	commandv1 "trivet/proto/trivet/command/v1"
)

func putIdentities(r *fixture, n int) {
	for i := range n {
		r.applyEntry(r.stamp(&commandv1.Command{Op: &commandv1.Command_PutIdentity{PutIdentity: &commandv1.PutIdentity{
			Uri: fmt.Sprintf("spiffe://c/client/u%d", i%7), Denied: i%2 == 0, Reason: "test",
		}}}))
	}
}

func TestAuditChainDetectsTampering(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	putIdentities(r, 20)
	root := r.m.Root()
	head, _ := auditHead(root.Meta().GetAudit(), security)
	records := func() []*commandv1.AuditRow {
		var out []*commandv1.AuditRow
		for row := range root.Audit(security, 0) {
			out = append(out, proto.CloneOf(row))
		}
		return out
	}
	if err := auditchain.Verify(records(), head); err != nil || len(records()) != 20 {
		t.Fatalf("Verify(%d records) = %v, want 20 records and no error", len(records()), err)
	}
	for name, damage := range map[string]func([]*commandv1.AuditRow) []*commandv1.AuditRow{
		"modified text":       func(a []*commandv1.AuditRow) []*commandv1.AuditRow { a[5].Subject += "x"; return a },
		"modified hash":       func(a []*commandv1.AuditRow) []*commandv1.AuditRow { a[5].Hash[0] ^= 1; return a },
		"modified link":       func(a []*commandv1.AuditRow) []*commandv1.AuditRow { a[5].PreviousHash[0] ^= 1; return a },
		"missing record":      func(a []*commandv1.AuditRow) []*commandv1.AuditRow { return slices.Delete(a, 5, 6) },
		"missing last record": func(a []*commandv1.AuditRow) []*commandv1.AuditRow { return a[:19] },
		"swapped records":     func(a []*commandv1.AuditRow) []*commandv1.AuditRow { a[5], a[6] = a[6], a[5]; return a },
		"modified time":       func(a []*commandv1.AuditRow) []*commandv1.AuditRow { a[19].Time++; return a },
	} {
		if auditchain.Verify(damage(records()), head) == nil {
			t.Errorf("%s: Verify() = nil, want an error", name)
		}
	}
}

func TestAuditRingIsBounded(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	recordMany(r, security, auditLong+10, "flood", func(int) string { return "" })
	root := r.m.Root()
	head, _ := auditHead(root.Meta().GetAudit(), security)
	if n := root.Len(TableAudit); n != auditLong || head.GetOldest() != 11 || head.GetNumber() != auditLong+10 {
		t.Errorf("got %d records from %d to %d, want the oldest 10 dropped", n, head.GetOldest(), head.GetNumber())
	}
	if err := root.Verify(); err != nil {
		t.Error(err)
	}
	checkSameState(t, root, restoreFixture(t, snapshotOf(t, r.m)).m.Root())
}

func TestAuditOmitsSecrets(t *testing.T) {
	t.Parallel()
	const canary = "CANARY"
	r := newFixture(t, Options{})
	r.identity = "spiffe://c/operator/olga"
	r.applyOne(cmdPutConfig("trivet/x", canary))
	r.applyOne(&commandv1.Command{Op: &commandv1.Command_CreateToken{CreateToken: &commandv1.CreateToken{
		Id: "t", SecretHash: []byte(strings.Repeat(canary, 6))[:32], Role: "client", NameGlob: "*", Uses: 1, Ttl: 1e9,
	}}})
	r.applyOne(&commandv1.Command{Op: &commandv1.Command_PutKey{PutKey: &commandv1.PutKey{
		Key: &commandv1.KeyRow{Id: "k", Kind: "issuing", Sealed: []byte(canary), Public: []byte(canary)},
	}}})
	n := 0
	for _, class := range auditClasses {
		for row := range r.m.Root().Audit(class, 0) {
			n++
			if strings.Contains(row.String(), canary) {
				t.Errorf("a record holds a secret: %v", row)
			}
		}
	}
	if n != 3 {
		t.Errorf("unexpected record count %d", n)
	}
}

// An operation must have an audit class if and only if it has an audit text.
func TestAuditClassesMatchTexts(t *testing.T) {
	t.Parallel()
	ops := (&commandv1.Command{}).ProtoReflect().Descriptor().Oneofs().ByName("op").Fields()
	for i := range ops.Len() {
		c := &commandv1.Command{}
		m := c.ProtoReflect()
		m.Set(ops.Get(i), m.NewField(ops.Get(i)))
		switch op := c.GetOp().(type) {
		case *commandv1.Command_PutConfig:
			op.PutConfig.Key = systemConfig + "x"
		case *commandv1.Command_DeleteConfig:
			op.DeleteConfig.Key = systemConfig + "x"
		case *commandv1.Command_SetIntercept:
			op.SetIntercept.Remove = true
		case *commandv1.Command_RecordAudit:
			continue // carries its own class and text
		}
		class := appliers[reflect.TypeOf(c.GetOp())].class
		text := (&tx{cmd: c}).describeCommand(&commandv1.Result{})
		if (text.action == "") != (class == unrecorded) {
			t.Errorf("%s has class %v and action %q", ops.Get(i).Name(), class, text.action)
		}
	}
}

func TestAuditRateLimitsDenials(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	put := func(identity string) {
		c := &commandv1.Command{Identity: identity, Op: &commandv1.Command_PutKey{PutKey: &commandv1.PutKey{Key: &commandv1.KeyRow{Id: "k", Kind: "x"}}}}
		r.applyEntry(r.stamp(c))
	}
	put("spiffe://c/operator/olga")
	for range 500 {
		put("spiffe://c/client/mallory")
	}
	put("spiffe://c/client/bob")
	r.advance(time.Minute)
	for range 500 {
		put("spiffe://c/client/mallory")
	}
	records := slices.Collect(r.m.Root().Audit(security, 0))
	if len(records) != 2+2*maxDenials {
		t.Fatalf("unexpected record count %d", len(records))
	}
	if last := records[maxDenials]; !strings.HasSuffix(last.GetDetail(), denialsSuppressed) {
		t.Errorf("detail of the last denial = %q, want the suppression notice", last.GetDetail())
	}
	if records[maxDenials+1].GetIdentity() != "spiffe://c/client/bob" {
		t.Error("another identity's denial was not recorded")
	}
	if err := r.m.Root().Verify(); err != nil {
		t.Error(err)
	}
}
