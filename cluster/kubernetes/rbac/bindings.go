//go:build linux

package rbac

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc/codes"
	rbacv1 "k8s.io/api/rbac/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/tools/cache"

	"trivet/cluster/kubernetes/feed"
	"trivet/internal/errs"
	"trivet/internal/kube"
	"trivet/internal/kube/kubeapi"
	"trivet/internal/runtime/panics"
)

// bindings mirrors the parts of the cluster's RBAC objects that concern trivet.
type bindings struct {
	roles, clusterRoles, local, clusterWide *store

	generation atomic.Uint64 // counts changes
}

// An entry is a role or a binding, reduced to the fields in use.
type entry struct {
	types.NamespacedName
	rules    []rbacv1.PolicyRule // only the rules about workloads
	usesRole bool                // a rule grants a role of trivet
	role     rbacv1.RoleRef
	subjects []string // as "KIND/NAME"
}

func newBindings() *bindings {
	return &bindings{
		roles:        newStore("roles"),
		clusterRoles: newStore("clusterroles"),
		local:        newStore("rolebindings"),
		clusterWide:  newStore("clusterrolebindings"),
	}
}

func (b *bindings) stores() []*store {
	return []*store{b.roles, b.clusterRoles, b.local, b.clusterWide}
}

// newFeed returns the feed that fills s.
func (b *bindings) newFeed(s *store) feed.Feed[entry] {
	return feed.Feed[entry]{
		Resource: rbacv1.SchemeGroupVersion.WithResource(s.resource),
		Trim:     toEntry,
		Update: func(name types.NamespacedName, e *entry) {
			s.set(name, e)
			b.generation.Add(1)
		},
		Replace: func(entries []*entry) {
			s.replace(entries)
			b.generation.Add(1)
		},
	}
}

func toEntry(obj runtime.Object) *entry {
	m := obj.(metav1.Object)
	e := entry{NamespacedName: types.NamespacedName{Namespace: m.GetNamespace(), Name: m.GetName()}}
	var rules []rbacv1.PolicyRule
	switch o := obj.(type) {
	case *rbacv1.Role:
		rules = o.Rules
	case *rbacv1.ClusterRole:
		rules = o.Rules
	case *rbacv1.RoleBinding:
		e.role, e.subjects = o.RoleRef, subjectKeys(o.Subjects, e.Namespace)
	case *rbacv1.ClusterRoleBinding:
		e.role, e.subjects = o.RoleRef, subjectKeys(o.Subjects, e.Namespace)
	}
	use := kube.RoleRule("")
	e.usesRole = slices.ContainsFunc(rules, func(r rbacv1.PolicyRule) bool {
		return covers(r.APIGroups, use.Group) && covers(r.Resources, use.Resource) && covers(r.Verbs, use.Verb)
	})
	workloads := kube.WorkloadRule("", "", "")
	for _, r := range rules {
		if covers(r.APIGroups, workloads.Group) && covers(r.Resources, workloads.Resource) {
			e.rules = append(e.rules, r)
		}
	}
	return &e
}

func covers(list []string, item string) bool {
	return slices.Contains(list, item) || slices.Contains(list, "*")
}

func subjectKeys(subjects []rbacv1.Subject, namespace string) (keys []string) {
	for _, s := range subjects {
		if s.Kind == rbacv1.ServiceAccountKind {
			s.Kind, s.Name = rbacv1.UserKind, "system:serviceaccount:"+cmp.Or(s.Namespace, namespace)+":"+s.Name
		}
		keys = append(keys, s.Kind+"/"+s.Name)
	}
	return keys
}

// Run watches roles and bindings until ctx is done.
func (r *Reviewer) Run(ctx context.Context, feeds *feed.Client) {
	var wg sync.WaitGroup
	for _, s := range r.bindings.stores() {
		panics.Go(ctx, &wg, func(ctx context.Context) { r.bindings.newFeed(s).Run(ctx, feeds) })
	}
	wg.Wait()
}

// Candidates returns, for each namespace in which a binding gives user one of verbs, one
// rule that it grants. The caller must confirm the rules with Check.
func (r *Reviewer) Candidates(ctx context.Context, user kubeapi.User, verbs []string) ([]kube.Rule, error) {
	bound, err := r.bindings.listFor(ctx, user)
	if err != nil {
		return nil, err
	}
	var rules []kube.Rule
	for _, binding := range bound {
		if rule, ok := r.bindings.findRule(binding, verbs); ok {
			rules = append(rules, rule)
		}
	}
	// A stable choice lets the cache answer.
	slices.SortFunc(rules, func(a, b kube.Rule) int {
		return cmp.Or(cmp.Compare(a.Namespace, b.Namespace), cmp.Compare(a.Name, b.Name), cmp.Compare(a.Verb, b.Verb))
	})
	return slices.CompactFunc(rules, func(a, b kube.Rule) bool { return a.Namespace == b.Namespace }), nil
}

// Rules returns the rules with verb that bindings give user, in a stable order: for each
// namespace, either one for all workloads or one for each name. The caller must confirm them
// with Check.
func (r *Reviewer) Rules(ctx context.Context, user kubeapi.User, verb string) ([]kube.Rule, error) {
	bound, err := r.bindings.listFor(ctx, user)
	if err != nil {
		return nil, err
	}
	byNamespace := make(map[string][]string)
	for _, binding := range bound {
		byNamespace[binding.Namespace] = append(byNamespace[binding.Namespace], r.bindings.listNames(binding, verb)...)
	}
	var rules []kube.Rule
	for _, namespace := range slices.Sorted(maps.Keys(byNamespace)) {
		names := byNamespace[namespace]
		if slices.Contains(names, "") {
			names = []string{""}
		}
		slices.Sort(names)
		for _, name := range slices.Compact(names) {
			rules = append(rules, kube.WorkloadRule(verb, namespace, name))
		}
	}
	return rules, nil
}

// listNames returns the workloads on which binding grants verb, or only the empty name, which
// stands for all.
func (b *bindings) listNames(binding *entry, verb string) (names []string) {
	role := b.findRole(binding)
	if role == nil {
		return nil
	}
	for _, r := range role.rules {
		if !covers(r.Verbs, verb) {
			continue
		}
		if len(r.ResourceNames) == 0 {
			return []string{""}
		}
		names = append(names, r.ResourceNames...)
	}
	// An empty resource name matches no workload.
	return slices.DeleteFunc(names, func(name string) bool { return name == "" })
}

// listFor returns the bindings that name user or one of its groups.
func (b *bindings) listFor(ctx context.Context, user kubeapi.User) (bound []*entry, _ error) {
	info, err := user.Info()
	if err != nil {
		return nil, fmt.Errorf("decode user: %w", err)
	}
	if err := b.awaitSync(ctx); err != nil {
		return nil, err
	}
	subjects := []string{rbacv1.UserKind + "/" + info.Username}
	for _, group := range info.Groups {
		subjects = append(subjects, rbacv1.GroupKind+"/"+group)
	}
	for _, subject := range subjects {
		bound = b.clusterWide.appendBound(b.local.appendBound(bound, subject), subject)
	}
	return bound, nil
}

// mayGrant returns false if the bindings are known, and do not grant user a rule on workloads.
func (b *bindings) mayGrant(user kubeapi.User, rule kube.Rule) bool {
	if !b.hasSynced() || rule != kube.WorkloadRule(rule.Verb, rule.Namespace, rule.Name) {
		return true
	}
	bound, err := b.listFor(context.Background(), user) // does not wait
	return err != nil || slices.ContainsFunc(bound, func(binding *entry) bool {
		if binding.Namespace != "" && binding.Namespace != rule.Namespace {
			return false
		}
		names := b.listNames(binding, rule.Verb)
		return slices.Contains(names, rule.Name) || slices.Contains(names, "")
	})
}

func (b *bindings) awaitSync(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, reviewTimeout)
	defer cancel()
	if !cache.WaitForCacheSync(ctx.Done(), b.hasSynced) {
		rule := kube.Rule{Verb: "list, watch", Group: rbacv1.GroupName, Resource: "roles, rolebindings, clusterroles, clusterrolebindings"}
		return unavailable(errs.New(codes.Unavailable, kube.ReasonUnavailable, "roles and bindings are not loaded").
			WithHint("check that the Kubernetes API server is up and that trivet's ServiceAccount has the RBAC rule %s", rule))
	}
	return nil
}

func (b *bindings) hasSynced() bool {
	return !slices.ContainsFunc(b.stores(), func(s *store) bool { return !s.synced.Load() })
}

// findRole returns the role of binding, or nil if it does not exist.
func (b *bindings) findRole(binding *entry) *entry {
	if binding.role.Kind == "Role" {
		return b.roles.get(types.NamespacedName{Namespace: binding.Namespace, Name: binding.role.Name})
	}
	return b.clusterRoles.get(types.NamespacedName{Name: binding.role.Name})
}

// findRule returns a rule with one of verbs that binding grants.
func (b *bindings) findRule(binding *entry, verbs []string) (kube.Rule, bool) {
	for _, verb := range verbs {
		if names := b.listNames(binding, verb); len(names) > 0 {
			return kube.WorkloadRule(verb, binding.Namespace, names[0]), true
		}
	}
	return kube.Rule{}, false
}
