package fsm

import (
	"path"
	"slices"
	"strings"

	commandv1 "trivet/proto/trivet/command/v1"
)

// Size limits of a policy.
const (
	maxPolicyGlobs = 100
	maxPolicyBytes = 64 << 10
)

func (t *tx) putPolicy(op *commandv1.PutPolicy) *commandv1.Result {
	p := op.GetPolicy()
	if res := firstRejection(t.operatorOnly("policies"), t.checkPolicy(p)); res != nil {
		return res
	}
	old, exists := t.work.policies.get(p.GetName())
	if res := compareRevision("policy", p.GetName(), old.GetModifyRevision(), op.IfModifyRevision); res != nil {
		return res
	}
	if limit := t.work.limits.GetPolicies(); !exists && uint32(t.work.policies.rows.Len()) >= limit {
		return overLimit("policies", uint64(limit), "limit of %d policies reached", limit)
	}
	row := edit(p)
	row.ChangedAt = t.now()
	put(t, &t.work.policies, row)
	return &commandv1.Result{Row: &commandv1.Result_Policy{Policy: row}}
}

func (t *tx) deletePolicy(op *commandv1.DeletePolicy) *commandv1.Result {
	if res := t.operatorOnly("policies"); res != nil {
		return res
	}
	if _, ok := t.work.policies.get(op.GetName()); !ok {
		return errorf(commandv1.Code_CODE_NOT_FOUND, "policy %q not found", op.GetName())
	}
	drop(t, &t.work.policies, op.GetName())
	return done()
}

func (t *tx) operatorOnly(resource string) *commandv1.Result {
	if role, _ := RoleOf(t.cmd.GetIdentity()); t.cmd.GetIdentity() != "" && role != roleOperator {
		return errorf(commandv1.Code_CODE_PERMISSION_DENIED, "only operators may change %s", resource)
	}
	return nil
}

func (t *tx) checkPolicy(p *commandv1.PolicyRow) *commandv1.Result {
	if res := firstRejection(checkName("policy name", p.GetName()), t.checkSize("policy", p, maxPolicyBytes)); res != nil {
		return res
	}
	if p.GetMaxDuration() < 0 {
		return invalid("policy %q: maximum duration must not be negative", p.GetName())
	}
	for _, globs := range [][]string{
		p.GetIdentities(), p.GetNamespaces(), p.GetWorkloads(), p.GetWithheldEnvironment(),
	} {
		if len(globs) > maxPolicyGlobs {
			return invalid("policy %q has more than %d patterns of one kind", p.GetName(), maxPolicyGlobs)
		}
		for _, g := range globs {
			if _, err := path.Match(g, ""); err != nil {
				return invalid("policy %q: pattern %q is malformed", p.GetName(), g)
			}
		}
	}
	return nil
}

// PolicyFor returns the first policy that matches a workload, or nil.
func (r *Root) PolicyFor(identity, namespace, workload string) *commandv1.PolicyRow {
	return r.FirstPolicy(identity, namespace, func(p *commandv1.PolicyRow) bool { return CoversWorkload(p, workload) })
}

// FirstPolicy returns the first policy, by order and then name, that matches identity and
// namespace and satisfies accept, or nil.
func (r *Root) FirstPolicy(identity, namespace string, accept func(*commandv1.PolicyRow) bool) (first *commandv1.PolicyRow) {
	for p := range r.Policies {
		isEarlier := first == nil || p.GetOrder() < first.GetOrder()
		if isEarlier && matchesAny(p.GetNamespaces(), namespace) && CoversIdentity(p, identity) && accept(p) {
			first = p
		}
	}
	return first
}

// CoversWorkload reports whether p applies to the workloads of a name.
func CoversWorkload(p *commandv1.PolicyRow, name string) bool {
	return matchesAny(p.GetWorkloads(), name) || matchesAny(p.GetWorkloads(), PlainName(name))
}

// PlainName returns a workload's name without the ":kind" that distinguishes it from
// another of the same name.
func PlainName(workload string) string {
	name, _, _ := strings.Cut(workload, ":")
	return name
}

// CoversIdentity reports whether p applies to identity. A '*' matches the slashes within
// a name, which is a URL or an ARN for some Kubernetes users.
func CoversIdentity(p *commandv1.PolicyRow, identity string) bool {
	flatten := func(uri string) string {
		_, name := RoleOf(uri)
		return strings.TrimSuffix(uri, name) + strings.ReplaceAll(name, "/", "\x00")
	}
	return len(p.GetIdentities()) == 0 || slices.ContainsFunc(p.GetIdentities(), func(g string) bool {
		return g == identity || matchesAny([]string{flatten(g)}, flatten(identity))
	})
}

// matchesAny reports whether globs is empty or one of them matches text. A '*' does
// not match a slash.
func matchesAny(globs []string, text string) bool {
	return len(globs) == 0 || slices.ContainsFunc(globs, func(g string) bool {
		ok, err := path.Match(g, text)
		return err == nil && ok
	})
}

// CheckPolicy evaluates the policies for a new intercept. It returns the matching
// policy, if any, and a rejection if that policy forbids the intercept. Whether an
// intercept that matches no policy is allowed is for the proposing server to decide.
func (r *Root) CheckPolicy(identity string, spec *commandv1.InterceptSpec) (*commandv1.PolicyRow, *commandv1.Result) {
	p := r.PolicyFor(identity, spec.GetNamespace(), spec.GetWorkload())
	if p == nil {
		return nil, nil
	}
	denied := func(feature string) *commandv1.Result {
		res := reject(commandv1.Code_CODE_PERMISSION_DENIED, ReasonPolicyDenied, "policy %q does not allow %s", p.GetName(), feature)
		return withHint(res, "change the intercept, or ask an operator to change the policy")
	}
	switch {
	case spec.GetWiretap() && !p.GetAllowCopy():
		return p, denied("copying traffic")
	case !spec.GetWiretap() && !p.GetAllowSteal():
		return p, denied("stealing traffic")
	case spec.GetReconnect() && !p.GetAllowSteal():
		return p, denied("asking callers to reconnect")
	case spec.GetReplace() && !p.GetAllowReplace():
		return p, denied("replacing the container")
	case p.GetRequireFilter() && !hasFilter(spec):
		return p, denied("intercepts without a header or path filter")
	case p.GetRequireFilter() && !r.filterOf(spec).IsSelective():
		// A filter that matches nearly everything would evade the rule.
		return p, denied("filters that lack a key, a custom header value or a specific path")
	}
	return p, nil
}

// capLease limits a lease to the policy's maximum duration. Zero means unlimited
// for both.
func capLease(p *commandv1.PolicyRow, lease int64) int64 {
	longest := p.GetMaxDuration()
	if longest == 0 || (lease != 0 && lease < longest) {
		return lease
	}
	return longest
}

// Withheld reports whether a policy hides an environment variable from the owner of
// an intercept.
func Withheld(p *commandv1.PolicyRow, key string) bool {
	return len(p.GetWithheldEnvironment()) > 0 && matchesAny(p.GetWithheldEnvironment(), strings.ReplaceAll(key, "/", "_"))
}
