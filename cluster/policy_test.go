//go:build e2e

package cluster_test

import (
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	"trivet/cluster/auth/grants"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/proto/telepresence/manager"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/test/kit/errtest"
)

func TestInterceptPolicy(t *testing.T) {
	f := newFixture(t, 3)
	ops := operators(f.Cluster)
	f.arriveAgent(f.manager(0, pki.RoleNode, "node-1"))
	alice, bob := f.manager(1, pki.RoleClient, "alice"), f.manager(2, pki.RoleClient, "bob")
	aliceSession, bobSession := f.arriveClient(alice, "alice"), f.arriveClient(bob, "bob")
	put, err := ops[0].PutPolicy(f.ctx, &operatorv1.PutPolicyRequest{Policy: &operatorv1.Policy{
		Name: "alice-only", Identities: []string{"spiffe://test/client/alice"}, Namespaces: []string{"default"}, AllowSteal: true,
		// Output only, so the server must ignore it.
		ModifyRevision: 1 << 40,
	}})
	must(t, err)

	req := &manager.CreateInterceptRequest{Session: bobSession, InterceptSpec: spec("bobs")}
	if p, err := bob.PrepareIntercept(f.ctx, req); err != nil ||
		!strings.Contains(p.GetError(), `no policy allows spiffe://test/client/bob access to namespace default`) ||
		!strings.Contains(p.GetError(), "trivet admin policy set") {
		t.Errorf("PrepareIntercept() without a matching policy = %v, %v, want a denial", p, err)
	}
	if _, err := bob.CreateIntercept(f.ctx, req); errs.Reason(err) != grants.ReasonNoPolicy || errs.Code(err) != codes.PermissionDenied {
		t.Errorf("CreateIntercept() without a matching policy = %v, want a denial", err)
	}
	replacing := spec("alices")
	replacing.Replace = true
	req = &manager.CreateInterceptRequest{Session: aliceSession, InterceptSpec: replacing}
	if p, err := alice.PrepareIntercept(f.ctx, req); err != nil || !strings.Contains(p.GetError(), `policy "alice-only" does not allow "replace"`) {
		t.Errorf("PrepareIntercept(replace) = %v, %v, want a denial", p, err)
	}
	if _, err := alice.CreateIntercept(f.ctx, req); errs.Reason(err) != fsm.ReasonPolicyDenied {
		t.Errorf("CreateIntercept(replace) = %v, want a denial", err)
	}
	req.InterceptSpec = spec("alices")
	if p, err := alice.PrepareIntercept(f.ctx, req); err != nil || p.GetError() != "" {
		t.Errorf("PrepareIntercept() = %v, %v, want success", p, err)
	}
	if _, err := alice.CreateIntercept(f.ctx, req); err != nil {
		t.Errorf("CreateIntercept(): %v", err)
	}

	list, err := ops[1].ListPolicies(f.ctx, &operatorv1.ListPoliciesRequest{})
	must(t, err)
	if got := list.GetPolicies(); len(got) != 1 || got[0].GetModifyRevision() != put.GetRevision() || list.GetRevision() < put.GetRevision() {
		t.Errorf("policies at %d: %v, want one of revision %d", list.GetRevision(), got, put.GetRevision())
	}
	old := put.GetRevision() - 1
	if _, err := ops[2].PutPolicy(f.ctx, &operatorv1.PutPolicyRequest{
		Policy: &operatorv1.Policy{Name: "alice-only"}, IfModifyRevision: &old,
	}); errs.Code(err) != codes.FailedPrecondition && errs.Code(err) != codes.Aborted {
		t.Errorf("PutPolicy() with a stale revision = %v, want a conflict", err)
	}
	for name, c := range map[string]struct {
		err    error
		code   codes.Code
		reason string
	}{
		"a policy without a name": {
			errOf(ops[0].PutPolicy(f.ctx, &operatorv1.PutPolicyRequest{})),
			codes.InvalidArgument,
			"INVALID_ARGUMENT: must not be empty",
		},
		"a malformed pattern": {errOf(ops[0].PutPolicy(f.ctx, &operatorv1.PutPolicyRequest{Policy: &operatorv1.Policy{
			Name: "bad", Workloads: []string{"[a"},
		}})), codes.InvalidArgument, ""},
		"deleting without a name": {
			errOf(ops[0].DeletePolicy(f.ctx, &operatorv1.DeletePolicyRequest{})),
			codes.InvalidArgument,
			"INVALID_ARGUMENT: must not be empty",
		},
		"deleting an unknown policy":  {errOf(ops[0].DeletePolicy(f.ctx, &operatorv1.DeletePolicyRequest{Name: "x"})), codes.NotFound, "NOT_FOUND: policy"},
		"deleting an existing policy": {errOf(ops[0].DeletePolicy(f.ctx, &operatorv1.DeletePolicyRequest{Name: "alice-only"})), codes.OK, ""},
	} {
		if errs.Code(c.err) != c.code || (c.reason != "" && !errtest.Is(c.err, c.reason)) {
			t.Errorf("%s: %v", name, c.err)
		}
	}
	// With no policies, only the conflict with alice's intercept remains.
	if p, err := bob.PrepareIntercept(f.ctx, &manager.CreateInterceptRequest{Session: bobSession, InterceptSpec: spec("bobs")}); err != nil ||
		!strings.Contains(p.GetError(), "conflict") {
		t.Errorf("PrepareIntercept() without policies = %v, %v, want a conflict", p, err)
	}
}

func errOf[R any](_ R, err error) error { return err }
