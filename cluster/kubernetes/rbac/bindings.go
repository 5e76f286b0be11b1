package rbac

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc/codes"
	rbacv1 "k8s.io/api/rbac/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/client-go/tools/cache"

	"trivet/internal/errs"
	"trivet/internal/kube"
)

const bySubject = "subject"

// bindings mirrors the parts of the cluster's RBAC objects that concern trivet.
type bindings struct {
	roles, clusterRoles, local, clusterWide cache.Indexer

	informers  []cache.Controller
	generation atomic.Uint64 // counts changes
}

// An entry is a role or a binding, reduced to the fields in use.
type entry struct {
	metav1.ObjectMeta
	// names has, for each verb on workloads, a name that it applies to, or "" for all. A role's
	// rules are read once, however many bindings refer to it.
	names    map[string]string
	usesRole bool // a rule grants a role of trivet
	role     rbacv1.RoleRef
	subjects []rbacv1.Subject
}

func newBindings(client *kube.Client) *bindings {
	b := new(bindings)
	changed := func(any) { b.generation.Add(1) }
	watch := func(resource string, obj runtime.Object) cache.Indexer {
		store, informer := cache.NewInformerWithOptions(cache.InformerOptions{
			ListerWatcher: cache.NewListWatchFromClient(client.REST(kube.ClusterRoles), resource, "", fields.Everything()),
			ObjectType:    obj, Transform: toEntry, Indexers: cache.Indexers{bySubject: subjectKeys},
			Handler: cache.ResourceEventHandlerFuncs{AddFunc: changed, DeleteFunc: changed, UpdateFunc: func(_, obj any) { changed(obj) }},
		})
		b.informers = append(b.informers, informer)
		return store.(cache.Indexer)
	}
	b.roles, b.clusterRoles = watch("roles", &rbacv1.Role{}), watch("clusterroles", &rbacv1.ClusterRole{})
	b.local, b.clusterWide = watch("rolebindings", &rbacv1.RoleBinding{}), watch("clusterrolebindings", &rbacv1.ClusterRoleBinding{})
	return b
}

func toEntry(obj any) (any, error) {
	var e entry
	var rules []rbacv1.PolicyRule
	switch o := obj.(type) {
	case *rbacv1.Role:
		e, rules = entry{ObjectMeta: o.ObjectMeta}, o.Rules
	case *rbacv1.ClusterRole:
		e, rules = entry{ObjectMeta: o.ObjectMeta}, o.Rules
	case *rbacv1.RoleBinding:
		e = entry{ObjectMeta: o.ObjectMeta, role: o.RoleRef, subjects: o.Subjects}
	case *rbacv1.ClusterRoleBinding:
		e = entry{ObjectMeta: o.ObjectMeta, role: o.RoleRef, subjects: o.Subjects}
	default:
		return obj, nil
	}
	e.Labels, e.Annotations, e.ManagedFields = nil, nil, nil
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
		}
	}
	return &e, nil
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
func (r *Reviewer) Run(ctx context.Context) {
	var wg sync.WaitGroup
	for _, informer := range r.bindings.informers {
		wg.Go(func() { informer.RunWithContext(ctx) })
	}
	wg.Wait()
}

// Candidates returns, for each namespace in which a binding gives user one of verbs, one
// rule that it grants. The caller must confirm the rules with Check.
func (r *Reviewer) Candidates(ctx context.Context, user kube.User, verbs []string) ([]kube.Rule, error) {
	info, err := user.Info()
	if err != nil {
		return nil, fmt.Errorf("decode user: %w", err)
	}
	if err := r.bindings.awaitSync(ctx); err != nil {
		return nil, err
	}
	subjects := []string{rbacv1.UserKind + "/" + info.Username}
	for _, group := range info.Groups {
		subjects = append(subjects, rbacv1.GroupKind+"/"+group)
	}
	var rules []kube.Rule
	for _, subject := range subjects {
		for _, store := range []cache.Indexer{r.bindings.local, r.bindings.clusterWide} {
			found, err := store.ByIndex(bySubject, subject)
			if err != nil {
				return nil, err
			}
			for _, binding := range found {
				if rule, ok := r.bindings.findRule(binding.(*entry), verbs); ok {
					rules = append(rules, rule)
				}
			}
		}
	}
	// A stable choice lets the cache answer.
	slices.SortFunc(rules, func(a, b kube.Rule) int {
		return cmp.Or(cmp.Compare(a.Namespace, b.Namespace), cmp.Compare(a.Name, b.Name), cmp.Compare(a.Verb, b.Verb))
	})
	return slices.CompactFunc(rules, func(a, b kube.Rule) bool { return a.Namespace == b.Namespace }), nil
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
	return !slices.ContainsFunc(b.informers, func(c cache.Controller) bool { return !c.HasSynced() })
}

// findRole returns the role of binding, or nil if it does not exist.
func (b *bindings) findRole(binding *entry) *entry {
	store, key := b.clusterRoles, binding.role.Name
	if binding.role.Kind == "Role" {
		store, key = b.roles, binding.Namespace+"/"+key
	}
	obj, _, _ := store.GetByKey(key) // an informer's store cannot fail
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
