//go:build linux

package grants

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/fsm"
	"trivet/internal/auth/view"
	"trivet/internal/errs"
	"trivet/internal/kube"
	"trivet/internal/kube/kubeapi"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	commandv1 "trivet/proto/trivet/command/v1"
)

// maxViewBytes bounds the size of the view that a node holds for one user. It fits thousands of namespaces.
const maxViewBytes = 256 << 10

var errViewTooLarge = errs.Errorf(codes.PermissionDenied,
	"the policies and RBAC rules for the permission observe take more than %d bytes", maxViewBytes).
	WithHint("ask an operator to replace lists of names with patterns, or for the debug role")

// View returns the workloads on which sub has the verb Observe. It has no rules if there are
// none. Of Kubernetes's authorizers, only RBAC can grant the verb, because the other authorizers cannot
// list their grants.
//
// previous is an earlier result that is still in use, or nil. While the API server does not
// answer, the rules that it had confirmed for previous remain.
func (a *Authorizer) View(ctx context.Context, sub Subject, previous *carrierv1.View) (*carrierv1.View, error) {
	root := a.cfg.Core.Root()
	if err := checkDenyList(root, sub); err != nil {
		return nil, err
	}
	var rules []*carrierv1.ViewRule
	if a.cfg.OwnNamespace != "" {
		// The first matching rule applies, so this denial hides trivet's own namespace.
		rules = append(rules, &carrierv1.ViewRule{Namespaces: []string{a.cfg.OwnNamespace}})
	}
	for _, p := range listPolicies(root, sub) {
		rules = append(rules, toViewRule(p))
	}
	if a.usesRBAC(sub) || (a.cfg.AllowWithoutPolicies && root.Len(fsm.TablePolicies) == 0) {
		rules = append(rules, &carrierv1.ViewRule{Allow: true})
	}
	if final := slices.IndexFunc(rules, view.IsFinal); final >= 0 {
		// No later rule can apply.
		rules = rules[:final+1]
	}
	rules = trimDenials(rules)
	if a.usesRBAC(sub) && len(rules) > 0 {
		narrowed, err := a.narrowToRBAC(ctx, sub.User, rules, previous)
		if err != nil {
			return nil, err
		}
		rules = trimDenials(narrowed)
	}
	v := &carrierv1.View{Rules: rules}
	if proto.Size(v) > maxViewBytes {
		return nil, errViewTooLarge
	}
	return v, nil
}

// trimDenials removes the denials at the end of rules. A workload that no rule matches is hidden anyway.
func trimDenials(rules []*carrierv1.ViewRule) []*carrierv1.ViewRule {
	for len(rules) > 0 && !rules[len(rules)-1].GetAllow() {
		rules = rules[:len(rules)-1]
	}
	return rules
}

// listPolicies returns the policies that apply to sub, in the order of their evaluation.
func listPolicies(root *fsm.Root, sub Subject) (policies []*commandv1.PolicyRow) {
	for p := range root.Policies {
		if fsm.CoversIdentity(p, sub.Identity) {
			policies = append(policies, p)
		}
	}
	slices.SortStableFunc(policies, func(a, b *commandv1.PolicyRow) int { return cmp.Compare(a.GetOrder(), b.GetOrder()) })
	return policies
}

func toViewRule(p *commandv1.PolicyRow) *carrierv1.ViewRule {
	r := &carrierv1.ViewRule{Namespaces: p.GetNamespaces(), Workloads: slices.Clone(p.GetWorkloads()), Allow: p.GetAllowObserve()}
	for _, glob := range p.GetWorkloads() {
		// Rows do not record the kind, so hiding one workload must hide its namesakes.
		if plain := fsm.PlainName(glob); plain != glob && !r.GetAllow() {
			r.Workloads = append(r.Workloads, plain)
		}
	}
	return r
}

// narrowToRBAC replaces each rule that allows with the parts of it that the user's bindings grant.
func (a *Authorizer) narrowToRBAC(
	ctx context.Context, user kubeapi.User, rules []*carrierv1.ViewRule, previous *carrierv1.View,
) ([]*carrierv1.ViewRule, error) {
	bound, err := a.cfg.RBAC.Rules(ctx, user, string(Observe))
	if err != nil {
		return nil, err
	}
	// RBAC compares names literally, and no workload has such a one.
	bound = slices.DeleteFunc(bound, func(r kube.Rule) bool { return strings.ContainsAny(r.Name, `*?[\`) })
	if len(bound) == 0 {
		return nil, nil
	}
	// If the API server answers a question without a namespace, each binding counts unless it is refuted.
	everything := kube.WorkloadRule(string(Observe), "", "")
	seesAll, outage := a.review(ctx, user, everything)
	if !seesAll && outage == nil {
		bound = slices.DeleteFunc(bound, func(r kube.Rule) bool { return r == everything })
	}
	results := a.confirm(ctx, user, bound)
	if outage != nil && previous == nil && slices.Contains(results, unanswered) {
		return nil, outage
	}
	isGranted := func(i int, part *carrierv1.ViewRule) bool {
		if results[i] == unanswered && outage != nil {
			// During an outage, only what was confirmed before remains.
			return slices.ContainsFunc(previous.GetRules(), func(r *carrierv1.ViewRule) bool { return proto.Equal(r, part) })
		}
		return results[i] != refuted
	}
	return intersectRules(rules, bound, isGranted), nil
}

// intersectRules replaces each rule that allows with its intersections with bound. It keeps the intersection
// with bound[i] only if isGranted accepts it. Denials stay as they are.
func intersectRules(
	rules []*carrierv1.ViewRule, bound []kube.Rule, isGranted func(i int, part *carrierv1.ViewRule) bool,
) (narrowed []*carrierv1.ViewRule) {
	for _, rule := range rules {
		if !rule.GetAllow() {
			narrowed = append(narrowed, rule)
			continue
		}
		for i, b := range bound {
			if part := view.Narrow(rule, b.Namespace, b.Name); part != nil && isGranted(i, part) {
				narrowed = append(narrowed, part)
			}
		}
	}
	return narrowed
}

// RequireView returns the view of sub if it shows the workload. An empty namespace or workload
// asks for any. Like [Authorizer.Require], it confirms and audits a denial.
func (a *Authorizer) RequireView(ctx context.Context, sub Subject, namespace, workload string) (*carrierv1.View, error) {
	suffices := func(v *carrierv1.View) bool {
		switch {
		case namespace == "":
			return len(v.GetRules()) > 0
		case workload == "":
			return view.ShowsSome(v, namespace)
		}
		return view.Shows(v, namespace, workload)
	}
	if v, err := a.View(ctx, sub, nil); err != nil || suffices(v) {
		return v, err
	}
	a.catchUp(ctx)
	if v, err := a.View(ctx, sub, nil); err != nil || suffices(v) {
		return v, err
	}
	req := Request{Namespace: namespace, Workload: workload, Verb: Observe}
	if namespace == "" {
		// The error should not suggest a grant for all namespaces.
		req = Request{Namespace: cmp.Or(append(a.listNamespaces(ctx, sub), "default")...), Verb: Observe}
	}
	if err := a.Require(ctx, sub, req); err != nil {
		return nil, err
	}
	// The verb comes from another authorizer, or a policy hides a namesake of the workload.
	command := kube.BindCommand("trivet-developer", req.Namespace, cmp.Or(sub.username(), "USER"))
	return nil, errs.Errorf(codes.PermissionDenied, "no RoleBinding or policy shows you the rows of %s", req.target()).
		WithHint("an administrator can grant it with: %s", command)
}
