//go:build linux

package rbac

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	rbacv1 "k8s.io/api/rbac/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/rest"

	"trivet/internal/kube"
)

func TestOnlyGranteesMayLogIn(t *testing.T) {
	b := newBindings()
	for name, rule := range map[string][3]string{
		"developer": {kube.Group, "workloads", "steal"}, "viewer": {kube.Group, "roles", "use"},
		"everything": {"*", "*", "*"}, "reader": {"*", "*", "list"}, "pods": {"", "pods", "*"},
	} {
		add(b.clusterRoles, &rbacv1.ClusterRole{
			ObjectMeta: metav1.ObjectMeta{Name: name},
			Rules:      []rbacv1.PolicyRule{{APIGroups: rule[:1], Resources: rule[1:2], Verbs: rule[2:]}},
		})
	}
	bind := func(namespace, role string, subjects ...rbacv1.Subject) {
		meta, ref := metav1.ObjectMeta{Namespace: namespace, Name: role}, rbacv1.RoleRef{Kind: "ClusterRole", Name: role}
		if namespace == "" {
			add(b.clusterWide, &rbacv1.ClusterRoleBinding{ObjectMeta: meta, RoleRef: ref, Subjects: subjects})
		} else {
			add(b.local, &rbacv1.RoleBinding{ObjectMeta: meta, RoleRef: ref, Subjects: subjects})
		}
	}
	user := func(name string) rbacv1.Subject {
		return rbacv1.Subject{APIGroup: rbacv1.GroupName, Kind: rbacv1.UserKind, Name: name}
	}
	group := func(name string) rbacv1.Subject {
		return rbacv1.Subject{APIGroup: rbacv1.GroupName, Kind: rbacv1.GroupKind, Name: name}
	}
	bind("shop", "developer", group("team"), user("https://idp/zoe"), rbacv1.Subject{Kind: rbacv1.ServiceAccountKind, Name: "ci"})
	bind("data", "everything", group("team"), group("system:unauthenticated"), user("system:anonymous"))
	bind("", "viewer", user("sre"))
	bind("shop", "viewer", user("has no effect in a namespace"))
	bind("", "reader", user("controller"))
	bind("shop", "pods", user("deployer"))
	bind("shop", "missing", user("early"))

	want := []rbacv1.Subject{group("team"), user("https://idp/zoe"), user("sre"), user("system:serviceaccount:shop:ci")}
	got, omitted := b.listGrantees([]string{"steal"})
	if diff := cmp.Diff(want, got); diff != "" || omitted != 0 {
		t.Errorf("%d subjects omitted; (-want +got):\n%s", omitted, diff)
	}

	var flood []rbacv1.Subject
	for i := range 20_000 {
		flood = append(flood, group(fmt.Sprint(i)))
	}
	bind("large", "everything", flood...)
	got, omitted = b.listGrantees([]string{"steal"})
	if size := (&rbacv1.RoleBinding{Subjects: got}).Size(); size > maxSubjectBytes || omitted == 0 {
		t.Errorf("after a flood, the binding has %d bytes and omits %d subjects", size, omitted)
	}
}

func TestFullLoginBindingCanShrink(t *testing.T) {
	full := rbacv1.RoleBinding{Subjects: []rbacv1.Subject{{Name: strings.Repeat("a", maxSubjectBytes)}}}
	full.Name = kube.LoginClusterRole
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		_ = json.NewEncoder(w).Encode(full)
	}))
	defer server.Close()
	if err := newReviewer(t, &rest.Config{Host: server.URL}).setLoginSubjects(t.Context(), "trivet", nil); err != nil {
		t.Error(err)
	}
}
