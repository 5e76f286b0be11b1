package contract

import (
	"google.golang.org/grpc/codes"

	"trivet/internal/pki"
	"trivet/proto/telepresence/manager"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// only has an operator allow this in the case's namespace, and nothing else.
func (s *site) only(p *operatorv1.Policy) {
	s.Helper()
	p.Name, p.Namespaces = s.ns, []string{s.ns}
	op := operatorsvc.NewOperatorClient(s.w.conn(s, s.at, pki.RoleOperator, s.user("operator")))
	_, err := op.PutPolicy(s.ctx, &operatorv1.PutPolicyRequest{Policy: p})
	s.must(err)
}

// policyCases: policies do what INTERCEPT_ALLOW_GLOBAL does for the published
// manager (docs/adr/0012).
var policyCases = []assertion{
	{"intercepts of everything, and replace, can be forbidden", func(s *site) {
		s.only(&operatorv1.Policy{AllowSteal: true, AllowCopy: true, RequireFilter: true})
		s.arriveAgent(s.newerAgent("web", 0))
		sess := s.arrive()
		all, replace, some := s.spec("all", "web"), s.spec("replace", "web"), s.spec("some", "web")
		replace.Replace, replace.HeaderFilters = true, map[string]string{"x-user": "alice"}
		some.HeaderFilters = replace.HeaderFilters
		for _, spec := range []*manager.InterceptSpec{all, replace} {
			_, err := s.client.CreateIntercept(s.ctx, &manager.CreateInterceptRequest{Session: sess, InterceptSpec: spec})
			s.wantsCode(err, codes.PermissionDenied)
			got, err := s.client.PrepareIntercept(s.ctx, &manager.CreateInterceptRequest{Session: sess, InterceptSpec: spec})
			s.must(err)
			if got.GetError() == "" {
				s.Errorf("%s: a dry run finds nothing wrong", spec.GetName())
			}
		}
		s.create(sess, some)
	}},
	{"the newest policy decides at once, through any server", func(s *site) {
		s.arriveAgent(s.newerAgent("web", 0))
		sess := s.arrive()
		s.only(&operatorv1.Policy{AllowCopy: true})
		_, err := s.asAt(s.other(), s.user("alice")).CreateIntercept(s.ctx, &manager.CreateInterceptRequest{Session: sess, InterceptSpec: s.spec("one", "web")})
		s.wantsCode(err, codes.PermissionDenied)
		s.only(&operatorv1.Policy{AllowSteal: true})
		s.create(sess, s.spec("one", "web"))
	}},
}
