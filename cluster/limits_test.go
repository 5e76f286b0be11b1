//go:build e2e

package cluster_test

import (
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/testing/protocmp"

	"trivet/cluster/api/operatorapi"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/proto/telepresence/managersvc"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/test/kit/clustertest"
	"trivet/test/kit/errtest"
)

func TestSetLimits(t *testing.T) {
	c := clustertest.Start(t, 3, nil)
	ctx := testContext(t)
	ops := operators(c)
	got, err := ops[0].GetLimits(ctx, &operatorv1.GetLimitsRequest{})
	must(t, err)
	if d := cmp.Diff(operatorapi.ToLimits(fsm.DefaultLimits()), got.GetLimits(), protocmp.Transform()); d != "" {
		t.Errorf("initial limits (-want +got):\n%s", d)
	}
	if _, err := ops[0].SetLimits(ctx, &operatorv1.SetLimitsRequest{}); !errtest.Is(err, "INVALID_ARGUMENT: must not be empty") {
		t.Errorf("SetLimits(nil) = %v, want INVALID_ARGUMENT: must not be empty", err)
	}
	// Read, modify and write back, as the CLI does.
	changed := got.GetLimits()
	changed.SessionsPerIdentity = 1
	_, err = ops[1].SetLimits(ctx, &operatorv1.SetLimitsRequest{Limits: changed})
	must(t, err)
	alice := managersvc.NewManagerClient(c.Conn(c.Servers[2], pki.RoleClient, "alice"))
	_, err = alice.ArriveAsClient(ctx, clientInfo("alice"))
	must(t, err)
	if _, err := alice.ArriveAsClient(ctx, clientInfo("another")); !errtest.Is(err, "RESOURCE_EXHAUSTED: sessions") {
		t.Errorf("a second session: %v", err)
	}
	clearing := &operatorv1.SetLimitsRequest{Limits: &operatorv1.Limits{}, IfLimits: operatorapi.ToLimits(fsm.DefaultLimits())}
	if _, err := ops[2].SetLimits(ctx, clearing); errs.Code(err) != codes.Aborted || errs.Reason(err) != fsm.ReasonConflict {
		t.Errorf("SetLimits() with a stale precondition = %v, want Aborted", err)
	}
	clearing.IfLimits.SessionsPerIdentity = 1
	_, err = ops[2].SetLimits(ctx, clearing)
	must(t, err)
	got, err = ops[2].GetLimits(ctx, &operatorv1.GetLimitsRequest{})
	must(t, err)
	if d := cmp.Diff(operatorapi.ToLimits(fsm.DefaultLimits()), got.GetLimits(), protocmp.Transform()); d != "" {
		t.Errorf("limits after reset (-want +got):\n%s", d)
	}
	if _, err := alice.ArriveAsClient(ctx, clientInfo("another")); err != nil {
		t.Errorf("a second session: %v", err)
	}
}
