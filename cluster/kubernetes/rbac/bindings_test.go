package rbac

import (
	"fmt"
	"slices"
	"testing"

	authenticationv1 "k8s.io/api/authentication/v1"
	rbacv1 "k8s.io/api/rbac/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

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
		_ = r.bindings.roles.Add(toEntry(&rbacv1.Role{ObjectMeta: meta, Rules: []rbacv1.PolicyRule{rule}}))
		_ = r.bindings.local.Add(toEntry(&rbacv1.RoleBinding{
			ObjectMeta: meta, RoleRef: rbacv1.RoleRef{Kind: "Role", Name: role}, Subjects: []rbacv1.Subject{{Kind: rbacv1.GroupKind, Name: "team"}},
		}))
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
