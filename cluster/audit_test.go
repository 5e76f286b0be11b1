//go:build e2e

package cluster_test

import (
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"

	"trivet/cluster/audit"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/test/kit/clustertest"
)

// Each change has one line, whichever server receives it, and a replay of the Raft log adds none.
func TestChangeIsAuditedOnce(t *testing.T) {
	c := clustertest.Start(t, 3, nil)
	ctx := testContext(t)
	var want []audit.Event
	putThroughEach := func() {
		for i, op := range operators(c) {
			name := c.Servers[i].Name
			policy := &operatorv1.Policy{Name: name, Order: uint32(len(want))}
			put, err := op.PutPolicy(ctx, &operatorv1.PutPolicyRequest{Policy: policy})
			must(t, err)
			want = append(want, audit.Event{
				Identity: "spiffe://test/operator/op", Action: "policy.put", Subject: name,
				Outcome: audit.OK, Revision: put.GetRevision(),
			})
		}
	}
	putThroughEach()
	leader := c.Leader()
	c.Stop(leader)
	c.Restart(leader)
	c.Leader()
	putThroughEach()
	c.CheckDigests()
	got := slices.DeleteFunc(c.Audit(), func(e audit.Event) bool { return e.Action != "policy.put" })
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("audit events (-want +got):\n%s", diff)
	}
}
