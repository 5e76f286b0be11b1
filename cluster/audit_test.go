//go:build e2e

package cluster_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"testing"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/testing/protocmp"

	"trivet/internal/auth/auditchain"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/clustertest"
	"trivet/test/kit/errtest"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// auditLog accumulates the responses of ListAudit.
type auditLog struct {
	records   []*operatorv1.AuditRecord
	heads     []*operatorv1.AuditHead
	responses int
}

func listAudit(ctx context.Context, t *testing.T, op operatorsvc.OperatorClient, req *operatorv1.ListAuditRequest) auditLog {
	t.Helper()
	stream, err := op.ListAudit(ctx, req)
	must(t, err)
	var a auditLog
	for {
		r, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return a
		}
		must(t, err)
		if len(a.heads) > 0 {
			t.Error("chain heads arrived before the last response")
		}
		a.records, a.heads = append(a.records, r.GetRecords()...), r.GetHeads()
		a.responses++
	}
}

// verify checks each chain against its head.
func (a auditLog) verify(t *testing.T) {
	t.Helper()
	byClass := map[operatorv1.AuditClass][]*operatorv1.AuditRecord{}
	for _, r := range a.records {
		byClass[r.GetClass()] = append(byClass[r.GetClass()], r)
	}
	for _, h := range a.heads {
		if err := auditchain.Verify(byClass[h.GetClass()], h); err != nil {
			t.Errorf("class %v: %v", h.GetClass(), err)
		}
	}
}

func (a auditLog) actions() []string {
	var out []string
	for _, r := range a.records {
		out = append(out, r.GetAction())
	}
	return out
}

func TestAuditChainIsReplicated(t *testing.T) {
	c := clustertest.Start(t, 3, nil)
	ctx := testContext(t)
	ops := operators(c)
	put, err := ops[1].PutPolicy(ctx, &operatorv1.PutPolicyRequest{Policy: &operatorv1.Policy{Name: "all", AllowSteal: true}})
	must(t, err)
	for i := range 3 {
		_, err := ops[i].PutConfig(ctx, &operatorv1.PutConfigRequest{Key: fmt.Sprintf("trivet/x%d", i), Value: []byte("hidden-value")})
		must(t, err)
	}
	var first auditLog
	for i, op := range ops {
		a := listAudit(ctx, t, op, &operatorv1.ListAuditRequest{})
		a.verify(t)
		if i == 0 {
			first = a
			continue
		}
		if d := cmp.Diff(first.records, a.records, protocmp.Transform()); d != "" {
			t.Errorf("audit log of server %d differs (-first +other):\n%s", i, d)
		}
	}
	var policy *operatorv1.AuditRecord
	for _, r := range first.records {
		if r.GetAction() == "policy.put" {
			policy = r
		}
	}
	if policy.GetRevision() != put.GetRevision() || policy.GetSubject() != "all" || policy.GetIdentity() != "spiffe://test/operator/op" {
		t.Errorf("unexpected policy.put record: %v", policy)
	}

	actions := listAudit(ctx, t, ops[0], &operatorv1.ListAuditRequest{Class: "action"})
	if got, want := actions.actions(), []string{"config.put", "config.put", "config.put"}; !cmp.Equal(got, want) || len(actions.heads) != 1 {
		t.Errorf("class action: %v with %d heads, want %v with one", got, len(actions.heads), want)
	}
	last := actions.records[2].GetNumber()
	after := listAudit(ctx, t, ops[2], &operatorv1.ListAuditRequest{Class: "action", After: last - 1})
	if len(after.records) != 1 || after.records[0].GetNumber() != last {
		t.Errorf("after %d: %v", last-1, after.records)
	}
	stream, err := ops[0].ListAudit(ctx, &operatorv1.ListAuditRequest{Class: "gossip"})
	must(t, err)
	if _, err := stream.Recv(); !errtest.Is(err, "INVALID_ARGUMENT: unknown audit class") {
		t.Errorf("ListAudit(unknown class) = %v, want INVALID_ARGUMENT: unknown audit class", err)
	}
}

func TestAuditPagination(t *testing.T) {
	c := clustertest.Start(t, 1, nil)
	ctx := testContext(t)
	op := operators(c)[0]
	const n = 1500
	putAuditedKeys(ctx, t, op, n)
	a := listAudit(ctx, t, op, &operatorv1.ListAuditRequest{Class: "action"})
	a.verify(t)
	if len(a.records) != n || a.responses != 2 {
		t.Errorf("got %d records in %d responses, want %d in 2", len(a.records), a.responses, n)
	}
	// The head of a class that ends on an earlier page is also in the last response.
	_, err := op.PutPolicy(ctx, &operatorv1.PutPolicyRequest{Policy: &operatorv1.Policy{Name: "all"}})
	must(t, err)
	listAudit(ctx, t, op, &operatorv1.ListAuditRequest{}).verify(t)
}

func TestAuditFollow(t *testing.T) {
	c := clustertest.Start(t, 3, nil)
	ctx := testContext(t)
	ops := operators(c)
	follower := c.Followers()[0]
	stream, err := operatorsvc.NewOperatorClient(c.Conn(follower, pki.RoleOperator, "op")).
		ListAudit(ctx, &operatorv1.ListAuditRequest{Class: "action", Follow: true})
	must(t, err)
	var all auditLog
	recv := func() {
		t.Helper()
		r, err := stream.Recv()
		must(t, err)
		all.records, all.heads = append(all.records, r.GetRecords()...), r.GetHeads()
	}
	recv()
	if len(all.records) != 0 {
		t.Fatalf("initial actions = %v, want none", all.actions())
	}
	// Write through every server, including the one being followed.
	for i, op := range ops {
		_, err := op.PutConfig(ctx, &operatorv1.PutConfigRequest{Key: fmt.Sprintf("trivet/x%d", i)})
		must(t, err)
		for len(all.records) <= i {
			recv()
		}
	}
	all.verify(t)
	if got := all.records[len(all.records)-1].GetSubject(); len(all.records) != 3 || got != "trivet/x2" {
		t.Errorf("got %d records ending with %q, want 3 ending with trivet/x2", len(all.records), got)
	}
	c.Stop(follower)
	for {
		if _, err = stream.Recv(); err != nil {
			break
		}
	}
	if errs.Code(err) != codes.Unavailable {
		t.Errorf("Recv() after stop = %v, want Unavailable", err)
	}
}

func TestAuditFloodRaisesAlarm(t *testing.T) {
	needs.Proof(t)
	c := clustertest.Start(t, 1, nil)
	ctx := t.Context() // filling the log takes long on a busy machine
	op := operators(c)[0]
	putAuditedKeys(ctx, t, op, 1)
	putAuditedKeys(ctx, t, operatorsvc.NewOperatorClient(c.Conn(c.Servers[0], pki.RoleOperator, "eve")), 10_004)
	alarm := func() string {
		resp, err := op.Diagnose(ctx, &operatorv1.DiagnoseRequest{})
		must(t, err)
		for _, f := range resp.GetFindings() {
			if f.GetCheck() == "audit" {
				return f.GetMessage()
			}
		}
		return ""
	}
	if got, want := alarm(), "5 action records were evicted before their export"; got != want {
		t.Errorf("finding = %q, want %q", got, want)
	}
	a := listAudit(ctx, t, op, &operatorv1.ListAuditRequest{Class: "action"})
	if a.records[0].GetEvictedBefore() != 5 {
		t.Errorf("log starts with %v, want a gap of 5", a.records[0])
	}
	_, err := op.MarkAuditExported(ctx, &operatorv1.MarkAuditExportedRequest{Heads: a.heads})
	must(t, err)
	putAuditedKeys(ctx, t, op, 1)
	wait.Until(t, "the alarm ends", func() bool { return alarm() == "" })
	if a = listAudit(ctx, t, op, &operatorv1.ListAuditRequest{Class: "action", Unexported: true}); len(a.records) != 1 || a.records[0].GetEvictedBefore() != 0 {
		t.Errorf("got %d unexported records, want 1 without a gap", len(a.records))
	}
}

// putAuditedKeys makes n audited writes.
func putAuditedKeys(ctx context.Context, t *testing.T, op operatorsvc.OperatorClient, n int) {
	t.Helper()
	var writes errgroup.Group
	writes.SetLimit(128)
	for range n {
		writes.Go(func() error {
			_, err := op.PutConfig(ctx, &operatorv1.PutConfigRequest{Key: "trivet/k"})
			return err
		})
	}
	must(t, writes.Wait())
}
