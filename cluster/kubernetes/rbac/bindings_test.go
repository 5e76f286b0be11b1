//go:build linux

package rbac

import (
	"fmt"
	"slices"
	"testing"

	authenticationv1 "k8s.io/api/authentication/v1"
	rbacv1 "k8s.io/api/rbac/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"

	"trivet/internal/kube"
	"trivet/internal/kube/kubeapi"
	_ "trivet/test/kit/strict"
)

func TestRules(t *testing.T) {
	r := &Reviewer{bindings: newBindings()}
	for _, s := range r.bindings.stores() {
		s.synced.Store(true)
	}
	grant := func(namespace, role, verb string, names ...string) {
		rule := rbacv1.PolicyRule{APIGroups: []string{kube.Group}, Resources: []string{"workloads"}, Verbs: []string{verb}, ResourceNames: names}
		meta := metav1.ObjectMeta{Namespace: namespace, Name: role}
		add(r.bindings.roles, &rbacv1.Role{ObjectMeta: meta, Rules: []rbacv1.PolicyRule{rule}})
		add(r.bindings.local, &rbacv1.RoleBinding{
			ObjectMeta: meta, RoleRef: rbacv1.RoleRef{Kind: "Role", Name: role}, Subjects: []rbacv1.Subject{{Kind: rbacv1.GroupKind, Name: "team"}},
		})
	}
	grant("data", "some", "observe", "db", "cache")
	grant("data", "more", "*", "queue", "db", "")
	grant("data", "other", "connect")
	grant("shop", "one", "observe", "web")
	grant("shop", "all", "observe")
	for i := range 300 {
		grant("zoo", fmt.Sprint(i), "observe", fmt.Sprint(i))
	}
	rules, err := r.Rules(t.Context(), kubeapi.NewUser(authenticationv1.UserInfo{Username: "u", Groups: []string{"team"}}), "observe")
	var got []string
	for _, rule := range rules {
		got = append(got, rule.Namespace+"/"+rule.Name)
	}
	if want := []string{"data/cache", "data/db", "data/queue", "shop/"}; len(got) != len(want)+300 || !slices.Equal(got[:len(want)], want) {
		t.Errorf("Rules() = %q, %v; want %q and 300 of zoo", got, err, want)
	}
}

func add(s *store, obj runtime.Object) {
	e := toEntry(obj)
	s.set(e.NamespacedName, e)
}

func TestAllBindingsAreRead(t *testing.T) {
	b := newBindings()
	everyone := []rbacv1.Subject{{Kind: rbacv1.GroupKind, Name: "system:authenticated"}}
	const many = 1000
	for i := range many {
		add(b.local, &rbacv1.RoleBinding{ObjectMeta: metav1.ObjectMeta{Namespace: "flood", Name: fmt.Sprint(i)}, Subjects: everyone})
	}
	add(b.local, &rbacv1.RoleBinding{ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: "team"}, Subjects: everyone})
	bound := b.local.appendBound(nil, "Group/system:authenticated")
	if len(bound) != many+1 || !slices.ContainsFunc(bound, func(e *entry) bool { return e.Namespace == "shop" }) {
		t.Errorf("read %d bindings, want %d and that of shop", len(bound), many)
	}
	for _, e := range b.local.list() {
		b.local.set(e.NamespacedName, nil)
	}
	if left := b.local.appendBound(nil, "Group/system:authenticated"); len(left) > 0 {
		t.Errorf("the index still has %d bindings", len(left))
	}
}
