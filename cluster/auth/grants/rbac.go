//go:build linux

package grants

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"k8s.io/client-go/util/workqueue"

	"trivet/cluster/auth/roles"
	"trivet/fsm"
	"trivet/internal/kube"
	"trivet/internal/kube/kubeapi"
	"trivet/internal/runtime/panics"
)

// concurrency bounds the simultaneous checks of one listing or one round.
const concurrency = 16

type recheckKey struct{}

// withRecheck marks the checks made with ctx as concerning access that is in use. They do
// not queue behind new requests. node is empty for the server's own checks.
func withRecheck(ctx context.Context, node string) context.Context {
	return context.WithValue(ctx, recheckKey{}, node)
}

// nodeRecheckTimeout keeps a slow API server from delaying other revocations. A review
// that takes longer is cached for the next check.
const nodeRecheckTimeout = 500 * time.Millisecond

// WithNodeRecheck returns the context for one round of checks of a node's accesses.
func WithNodeRecheck(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(withRecheck(ctx, roles.Caller(ctx).Name), nodeRecheckTimeout)
}

func (a *Authorizer) review(ctx context.Context, user kubeapi.User, rule kube.Rule) (bool, error) {
	switch node, isRecheck := ctx.Value(recheckKey{}).(string); {
	case a.cfg.RBAC == nil:
		return false, nil
	case isRecheck:
		return a.cfg.RBAC.Recheck(ctx, node, user, rule)
	}
	return a.cfg.RBAC.Check(ctx, user, rule)
}

// reviewRequest reports whether RBAC allows req.
func (a *Authorizer) reviewRequest(ctx context.Context, user kubeapi.User, req Request) (bool, error) {
	var rules []kube.Rule
	for _, verb := range req.Verb.sufficient() {
		rules = append(rules, kube.WorkloadRule(string(verb), req.Namespace, fsm.PlainName(req.Workload)))
	}
	// Most users have all verbs or none.
	if ok, err := a.review(ctx, user, rules[0]); ok || err != nil {
		return ok, err
	}
	rules = rules[1:]
	if req.Verb == List {
		// The user's rules may name particular workloads.
		named, err := a.cfg.RBAC.Candidates(ctx, user, verbNames(grantable))
		if err != nil {
			return false, err
		}
		rules = append(rules, slices.DeleteFunc(named, func(r kube.Rule) bool {
			otherNamespace := r.Namespace != "" && r.Namespace != req.Namespace
			return r.Name == "" || otherNamespace
		})...)
	}
	return a.hasAny(ctx, user, rules)
}

// AllowsAny reports whether sub may perform one of reqs, which must have the same grantable verb.
// It makes at most one review, of a rule that the user's bindings have in the namespace of a
// request. The workload that the rule names need not be among reqs.
func (a *Authorizer) AllowsAny(ctx context.Context, sub Subject, reqs []Request) (bool, error) {
	root, undecided := a.cfg.Core.Root(), map[string]bool{}
	for _, req := range reqs {
		switch err := a.checkLocal(root, sub, req); {
		case err == nil:
			return true, nil
		case errors.Is(err, errNeedsRBAC):
			undecided[req.Namespace] = true
		}
	}
	if len(undecided) == 0 {
		return false, nil
	}
	rules, err := a.cfg.RBAC.Candidates(ctx, sub.User, []string{string(reqs[0].Verb)})
	for _, rule := range rules {
		if rule.Namespace == "" || undecided[rule.Namespace] {
			return a.review(ctx, sub.User, rule)
		}
	}
	return false, err
}

// findBoundNamespaces returns the namespaces in which RBAC gives user a verb. The empty
// name stands for all.
func (a *Authorizer) findBoundNamespaces(ctx context.Context, user kubeapi.User) (map[string]bool, error) {
	if user == "" || a.cfg.RBAC == nil {
		return map[string]bool{}, nil
	}
	if all, err := a.reviewRequest(ctx, user, Request{Verb: List}); all || err != nil {
		return map[string]bool{"": all}, err
	}
	rules, err := a.cfg.RBAC.Candidates(ctx, user, verbNames(grantable))
	if err != nil {
		return nil, err
	}
	rules = slices.DeleteFunc(rules, func(r kube.Rule) bool { return r.Namespace == "" }) // refuted above
	results := a.confirm(ctx, user, rules)
	if slices.Contains(results, unanswered) && ctx.Err() != nil {
		return nil, ctx.Err()
	}
	// The API server has just answered, so each binding counts unless it is refuted.
	bound := make(map[string]bool)
	for i, result := range results {
		if result != refuted {
			bound[rules[i].Namespace] = true
		}
	}
	return bound, nil
}

// confirmTimeout bounds the reviews of one listing. A user may have very many bindings, and a
// review without an answer must not hide the revocation of another grant.
const confirmTimeout = 300 * time.Millisecond

// A confirmation is the API server's answer about a rule that a binding grants.
type confirmation uint8

const (
	unanswered confirmation = iota
	confirmed
	refuted
)

// confirm reviews rules that the bindings of user grant, and returns a result for each.
func (a *Authorizer) confirm(ctx context.Context, user kubeapi.User, rules []kube.Rule) []confirmation {
	ctx, cancel := context.WithTimeout(ctx, confirmTimeout)
	defer cancel()
	results := make([]confirmation, len(rules))
	forEachIndex(len(rules), func(i int) {
		switch ok, err := a.review(ctx, user, rules[i]); {
		case ok:
			results[i] = confirmed
		case err == nil:
			results[i] = refuted
		}
	})
	return results
}

// CheckEach calls check concurrently for all items, and waits for them.
func CheckEach[T any](items []T, check func(T)) {
	forEachIndex(len(items), func(i int) { check(items[i]) })
}

// hasAny reports whether user has one of rules. If not, the error comes from the first failed review.
func (a *Authorizer) hasAny(ctx context.Context, user kubeapi.User, rules []kube.Rule) (bool, error) {
	var allowed atomic.Bool
	var group errgroup.Group
	group.SetLimit(concurrency)
	for _, rule := range rules {
		group.Go(func() (err error) {
			defer panics.RecoverTo(&err)
			if allowed.Load() {
				return nil // the answer is known
			}
			ok, err := a.review(ctx, user, rule)
			if ok {
				allowed.Store(true)
			}
			return err
		})
	}
	err := group.Wait()
	if !allowed.Load() {
		return false, err
	}
	return true, nil
}

// VerbNames lists the verbs on workloads that RBAC can grant.
func VerbNames() []string { return verbNames(grantable) }

func verbNames(verbs []Verb) []string {
	names := make([]string, len(verbs))
	for i, v := range verbs {
		names[i] = string(v)
	}
	return names
}

// forEachIndex calls f concurrently for 0 to n-1. A panic in f continues in the caller.
func forEachIndex(n int, f func(int)) {
	var group panics.Group
	workqueue.ParallelizeUntil(context.Background(), concurrency, n, func(i int) { group.Do(func() { f(i) }) })
	group.Wait()
}
