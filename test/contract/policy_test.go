//go:build e2e

package contract

import (
	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/proto/telepresence/manager"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// setPolicy makes p the policy of the case's namespace.
func (f *fixture) setPolicy(p *operatorv1.Policy) {
	f.Helper()
	p.Name, p.Namespaces = f.ns, []string{f.ns}
	op := operatorsvc.NewOperatorClient(f.suite.conn(f, f.server, pki.RoleOperator, f.user("operator")))
	_, err := op.PutPolicy(f.ctx, &operatorv1.PutPolicyRequest{Policy: p})
	f.must(err)
}

// policyCases cover policies, which replace Telepresence's INTERCEPT_ALLOW_GLOBAL.
var policyCases = []testCase{
	{"global and replace intercepts can be denied", func(f *fixture) {
		f.setPolicy(&operatorv1.Policy{AllowSteal: true, AllowCopy: true, RequireFilter: true})
		f.arriveAgent(f.modernAgent("web", 0))
		sess := f.arrive()
		all, replace, some := f.spec("all", "web"), f.spec("replace", "web"), f.spec("some", "web")
		replace.Replace, replace.HeaderFilters = true, map[string]string{"x-user": "alice"}
		some.HeaderFilters = replace.HeaderFilters
		for _, spec := range []*manager.InterceptSpec{all, replace} {
			_, err := f.client.CreateIntercept(f.ctx, &manager.CreateInterceptRequest{Session: sess, InterceptSpec: spec})
			f.wantCode(err, codes.PermissionDenied)
			got, err := f.client.PrepareIntercept(f.ctx, &manager.CreateInterceptRequest{Session: sess, InterceptSpec: spec})
			f.must(err)
			if got.GetError() == "" {
				f.Errorf("PrepareIntercept(%s) succeeded, want a policy error", spec.GetName())
			}
		}
		f.create(sess, some)
	}},
	{"policy updates apply immediately on every server", func(f *fixture) {
		f.arriveAgent(f.modernAgent("web", 0))
		sess := f.arrive()
		f.setPolicy(&operatorv1.Policy{AllowCopy: true})
		_, err := f.clientAt(f.otherServer(), f.user("alice")).CreateIntercept(f.ctx, &manager.CreateInterceptRequest{
			Session: sess, InterceptSpec: f.spec("one", "web"),
		})
		f.wantCode(err, codes.PermissionDenied)
		f.setPolicy(&operatorv1.Policy{AllowSteal: true})
		f.create(sess, f.spec("one", "web"))
	}},
}
