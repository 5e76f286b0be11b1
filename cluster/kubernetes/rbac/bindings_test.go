//go:build linux

package rbac

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	authenticationv1 "k8s.io/api/authentication/v1"
	rbacv1 "k8s.io/api/rbac/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"

	"trivet/internal/kube"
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
	for i := range 3 * maxNames {
		grant("zoo", fmt.Sprint(i), "observe", fmt.Sprint(i))
	}
	rules, err := r.Rules(t.Context(), kube.NewUser(authenticationv1.UserInfo{Username: "u", Groups: []string{"team"}}), "observe")
	var got []string
	for _, rule := range rules {
		got = append(got, rule.Namespace+"/"+rule.Name)
	}
	if want := []string{"data/cache", "data/db", "data/queue", "shop/"}; len(got) != len(want)+maxNames || !slices.Equal(got[:len(want)], want) {
		t.Errorf("Rules() = %q, %v; want %q and %d of zoo", got, err, want, maxNames)
	}
}

func add(s *store, obj runtime.Object) {
	e := toEntry(obj)
	s.set(e.NamespacedName, e)
}

// TestAllBindingsAreReadAndRulesAreTrimmed binds every user to huge roles, many times.
func TestAllBindingsAreReadAndRulesAreTrimmed(t *testing.T) {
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
	if len(b.local.bySubject) > 0 {
		t.Errorf("the index still has %v", b.local.bySubject)
	}

	rule := func(names ...string) rbacv1.PolicyRule {
		return rbacv1.PolicyRule{APIGroups: []string{"*"}, Resources: []string{"*"}, Verbs: []string{"*"}, ResourceNames: names}
	}
	kept := selectRules([]rbacv1.PolicyRule{rule(strings.Repeat("x", 1<<20)), rule(slices.Repeat([]string{"web"}, 1<<16)...), rule("late")})
	if len(kept) != 1 || len(kept[0].ResourceNames) > maxRuleItems || kept[0].ResourceNames[0] != "web" {
		t.Errorf("kept %d rules, want only the start of the second", len(kept))
	}
}

func TestMergeNames(t *testing.T) {
	var even, odd []string
	for i := range maxNames {
		even, odd = append(even, fmt.Sprintf("%03d", 2*i)), append(odd, fmt.Sprintf("%03d", 2*i+1))
	}
	lists := [][]string{nil, {""}, {"a"}, {"a", "c"}, {"b", "c", "d"}, even, odd}
	for _, a := range lists {
		for _, b := range lists {
			if got, want := mergeNames(a, b), trimNames(slices.Concat(a, b)); !slices.Equal(got, want) {
				t.Errorf("mergeNames(%q, %q) = %q, want %q", a, b, got, want)
			}
		}
	}
	if n := testing.AllocsPerRun(1, func() { mergeNames(even, even) }); n > 0 {
		t.Errorf("merging the names of a role with themselves made %v allocations", n)
	}
}
