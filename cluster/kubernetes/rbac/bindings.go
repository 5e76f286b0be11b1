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
)

const (
	bySubject = "subject"
	// maxNames bounds the workloads of a namespace that Rules returns. Each costs a review, and
	// whoever administers a namespace can bind any user.
	maxNames = 100
)

// bindings mirrors the parts of the cluster's RBAC objects that concern trivet.
type bindings struct {
	roles, clusterRoles, local, clusterWide *store

	generation atomic.Uint64 // counts changes
}

// A store has the entries of one resource. Its methods cannot fail for an *entry.
type store struct {
	cache.Indexer
	resource string
	synced   atomic.Bool
}

// An entry is a role or a binding, reduced to the fields in use.
type entry struct {
	metav1.ObjectMeta
	// names has, for each verb on workloads, a name that it applies to, or "" for all. A role's
	// rules are read once, however many bindings refer to it.
	names    map[string]string
	rules    []rbacv1.PolicyRule // those on workloads
	usesRole bool                // a rule grants a role of trivet
	role     rbacv1.RoleRef
	subjects []rbacv1.Subject
}

func newBindings() *bindings {
	newStore := func(resource string) *store {
		return &store{Indexer: cache.NewIndexer(cache.MetaNamespaceKeyFunc, cache.Indexers{bySubject: subjectKeys}), resource: resource}
	}
	return &bindings{roles: newStore("roles"), clusterRoles: newStore("clusterroles"), local: newStore("rolebindings"), clusterWide: newStore("clusterrolebindings")}
}

func (b *bindings) stores() []*store {
	return []*store{b.roles, b.clusterRoles, b.local, b.clusterWide}
}

// newFeed returns the feed that fills s. An entry that it leaves out only grants less.
func (b *bindings) newFeed(s *store) feed.Feed[entry] {
	return feed.Feed[entry]{
		Resource: rbacv1.SchemeGroupVersion.WithResource(s.resource),
		Trim: func(obj runtime.Object) (*entry, int) {
			e := toEntry(obj)
			return e, 1 + len(e.subjects) + len(e.rules)
		},
		Update: func(name types.NamespacedName, e *entry) {
			defer b.generation.Add(1)
			if e == nil {
				_ = s.Delete(&entry{ObjectMeta: metav1.ObjectMeta{Namespace: name.Namespace, Name: name.Name}})
				return
			}
			_ = s.Update(e)
		},
		Replace: func(entries []*entry) {
			defer b.generation.Add(1)
			items := make([]any, len(entries))
			for i, e := range entries {
				items[i] = e
			}
			_ = s.Replace(items, "")
			s.synced.Store(true)
		},
	}
}

func toEntry(obj runtime.Object) *entry {
	m := obj.(metav1.Object)
	e := entry{ObjectMeta: metav1.ObjectMeta{Namespace: m.GetNamespace(), Name: m.GetName()}}
	var rules []rbacv1.PolicyRule
	switch o := obj.(type) {
	case *rbacv1.Role:
		rules = o.Rules
	case *rbacv1.ClusterRole:
		rules = o.Rules
	case *rbacv1.RoleBinding:
		e.role, e.subjects = o.RoleRef, o.Subjects
	case *rbacv1.ClusterRoleBinding:
		e.role, e.subjects = o.RoleRef, o.Subjects
	}
	use := kube.RoleRule("")
	e.usesRole = slices.ContainsFunc(rules, func(r rbacv1.PolicyRule) bool {
		return covers(r.APIGroups, use.Group) && covers(r.Resources, use.Resource) && covers(r.Verbs, use.Verb)
	})
	want := kube.WorkloadRule("", "", "")
	e.names = make(map[string]string)
	for _, r := range slices.Backward(rules) { // the first rule wins
		if covers(r.APIGroups, want.Group) && covers(r.Resources, want.Resource) {
			name := cmp.Or(r.ResourceNames...)
			for _, verb := range r.Verbs {
				e.names[verb] = name
			}
			e.rules = append(e.rules, rbacv1.PolicyRule{Verbs: r.Verbs, ResourceNames: r.ResourceNames})
		}
	}
	return &e
}

func covers(list []string, item string) bool {
	return slices.Contains(list, item) || slices.Contains(list, "*")
}

func subjectKeys(obj any) (keys []string, _ error) {
	binding := obj.(*entry)
	for _, s := range binding.subjects {
		if s.Kind == rbacv1.ServiceAccountKind {
			s.Kind, s.Name = rbacv1.UserKind, "system:serviceaccount:"+cmp.Or(s.Namespace, binding.Namespace)+":"+s.Name
		}
		keys = append(keys, s.Kind+"/"+s.Name)
	}
	return keys, nil
}

// Run watches roles and bindings until ctx is done.
func (r *Reviewer) Run(ctx context.Context, feeds *feed.Client) {
	var wg sync.WaitGroup
	for _, s := range r.bindings.stores() {
		wg.Go(func() { r.bindings.newFeed(s).Run(ctx, feeds) })
	}
	wg.Wait()
}

// Candidates returns, for each namespace in which a binding gives user one of verbs, one
// rule that it grants. The caller must confirm the rules with Check.
func (r *Reviewer) Candidates(ctx context.Context, user kube.User, verbs []string) ([]kube.Rule, error) {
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
// namespace, either one for all workloads or those for the first 100 names. The caller must
// confirm them with Check.
func (r *Reviewer) Rules(ctx context.Context, user kube.User, verb string) ([]kube.Rule, error) {
	bound, err := r.bindings.listFor(ctx, user)
	if err != nil {
		return nil, err
	}
	byRole := make(map[*entry][]string) // many bindings may refer to one large role
	byNamespace := make(map[string][]string)
	for _, binding := range bound {
		role := r.bindings.findRole(binding)
		if _, known := byRole[role]; !known && role != nil {
			byRole[role] = role.listNames(verb)
		}
		byNamespace[binding.Namespace] = trimNames(slices.Concat(byNamespace[binding.Namespace], byRole[role]))
	}
	var rules []kube.Rule
	for _, namespace := range slices.Sorted(maps.Keys(byNamespace)) {
		for _, name := range byNamespace[namespace] {
			rules = append(rules, kube.WorkloadRule(verb, namespace, name))
		}
	}
	return rules, nil
}

// listNames returns the workloads on which a role grants verb, as trimNames does.
func (e *entry) listNames(verb string) (names []string) {
	for _, r := range e.rules {
		if !covers(r.Verbs, verb) {
			continue
		}
		if len(r.ResourceNames) == 0 {
			return []string{""}
		}
		names = append(names, r.ResourceNames...)
	}
	// An empty resource name matches no workload.
	return trimNames(slices.DeleteFunc(names, func(name string) bool { return name == "" }))
}

// trimNames returns the first maxNames distinct names, or only the empty one, which stands for all.
func trimNames(names []string) []string {
	if slices.Contains(names, "") {
		return []string{""}
	}
	slices.Sort(names)
	names = slices.Compact(names)
	return names[:min(len(names), maxNames)]
}

// listFor returns the bindings that name user or one of its groups.
func (b *bindings) listFor(ctx context.Context, user kube.User) (bound []*entry, _ error) {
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
		for _, s := range []*store{b.local, b.clusterWide} {
			found, err := s.ByIndex(bySubject, subject)
			if err != nil {
				return nil, err
			}
			for _, binding := range found {
				bound = append(bound, binding.(*entry))
			}
		}
	}
	return bound, nil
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
	roles, key := b.clusterRoles, binding.role.Name
	if binding.role.Kind == "Role" {
		roles, key = b.roles, binding.Namespace+"/"+key
	}
	obj, _, _ := roles.GetByKey(key)
	role, _ := obj.(*entry)
	return role
}

// findRule returns a rule with one of verbs that binding grants.
func (b *bindings) findRule(binding *entry, verbs []string) (kube.Rule, bool) {
	role := b.findRole(binding)
	if role == nil {
		return kube.Rule{}, false
	}
	for _, verb := range verbs {
		for _, granted := range []string{verb, rbacv1.VerbAll} {
			if name, ok := role.names[granted]; ok {
				return kube.WorkloadRule(verb, binding.Namespace, name), true
			}
		}
	}
	return kube.Rule{}, false
}
