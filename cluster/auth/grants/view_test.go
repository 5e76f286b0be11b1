//go:build linux

package grants

import (
	"context"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
	"time"
	"weak"

	authenticationv1 "k8s.io/api/authentication/v1"

	"trivet/internal/auth/view"
	"trivet/internal/errs"
	"trivet/internal/kube"
	"trivet/internal/kube/kubeapi"
	commandv1 "trivet/proto/trivet/command/v1"
	"trivet/test/kit/wait"
)

func newObserver(rules ...string) Subject {
	return Subject{Identity: "spiffe://c/client/k8s:u", User: kubeapi.NewUser(authenticationv1.UserInfo{Username: "u", Groups: rules})}
}

func TestViewAgreesWithCheck(t *testing.T) {
	policies := []*commandv1.PolicyRow{
		nil,
		{Name: "b", Order: 2, Namespaces: []string{"a*"}, AllowObserve: true},
		{Name: "c", Order: 1, Namespaces: []string{"a", "b"}, Workloads: []string{"db*"}, AllowSteal: true},
		{Name: "other", Identities: []string{"spiffe://c/client/v"}, AllowObserve: true},
		{Name: "z", Order: 3},
	}
	for _, rules := range [][]string{nil, {"a//observe", "b//steal"}, {"b/db/observe", "b/web/observe", "c/*/observe"}, {"//observe"}, {"/web/observe"}} {
		w, sub := newWorld(t), newObserver(rules...)
		for _, p := range policies {
			if p != nil {
				w.putPolicy(p)
			}
			v, err := w.View(t.Context(), sub, nil)
			if err != nil {
				t.Fatal(err)
			}
			for _, namespace := range []string{"a", "ab", "b", "c", "trivet"} {
				all := true
				for _, workload := range []string{"web", "db", "other"} {
					want := w.Check(t.Context(), sub, Request{namespace, workload, Observe}) == nil
					all = all && want
					if got := view.Shows(v, namespace, workload); got != want || (want && !view.ShowsSome(v, namespace)) {
						t.Errorf("rules %q, policies up to %q: %s/%s is visible: %t, want %t", rules, p.GetName(), namespace, workload, got, want)
					}
				}
				if got := view.Shows(v, namespace, ""); got != all {
					t.Errorf("rules %q, policies up to %q: an unknown workload of %s is visible: %t, want %t", rules, p.GetName(), namespace, got, all)
				}
			}
			if view.Shows(v, "", "") {
				t.Errorf("rules %q show the host", rules)
			}
		}
	}
}

func TestViewWithoutAPIServer(t *testing.T) {
	w, sub := newWorld(t), newObserver("a//observe", "b//observe")
	before, err := w.View(t.Context(), sub, nil)
	if err != nil {
		t.Fatal(err)
	}
	w.down.Store(true)
	if _, err := w.View(t.Context(), sub, nil); err == nil || IsDenied(err) {
		t.Errorf("first View() = %v, want no decision", err)
	}
	w.putPolicy(&commandv1.PolicyRow{Name: "hide", Namespaces: []string{"b"}, Workloads: []string{"db:statefulset"}})
	v, err := w.View(t.Context(), sub, before)
	if err != nil || !view.Shows(v, "a", "db") || view.Shows(v, "b", "db") {
		t.Errorf("View() = %v, %v; want the earlier one with the new policy", v, err)
	}
}

func TestNarrowedViewSurvivesOutage(t *testing.T) {
	w, sub := newWorld(t), newObserver("//observe")
	w.putPolicy(&commandv1.PolicyRow{Name: "some", Order: 1, Namespaces: []string{"a"}, AllowObserve: true})
	w.putPolicy(&commandv1.PolicyRow{Name: "rest", Order: 2})
	before, err := w.View(t.Context(), sub, nil)
	if err != nil {
		t.Fatal(err)
	}
	w.down.Store(true)
	if v, err := w.View(t.Context(), sub, before); err != nil || !view.Shows(v, "a", "db") || view.Shows(v, "b", "db") {
		t.Errorf("View() = %v, %v; want only namespace a", v, err)
	}
}

func TestRequireViewNamesTheFix(t *testing.T) {
	w := newWorld(t)
	for _, test := range []struct{ rule, namespace, workload, hint string }{
		{"a//observe", "", "", ""},
		{"a/web/observe", "a", "", ""},
		{"a/web/observe", "a", "db", "--clusterrole trivet-developer --user u -n a"},
		{"a//observe", "billing", "", "--clusterrole trivet-developer --user u -n billing"},
		{"a//connect", "", "", "--clusterrole trivet-developer --user u -n a"},
	} {
		_, err := w.RequireView(t.Context(), newObserver(test.rule), test.namespace, test.workload)
		if IsDenied(err) != (test.hint != "") || (err != nil && !strings.HasSuffix(errs.From(err).Hint, test.hint)) {
			t.Errorf("%+v: RequireView() = %v", test, err)
		}
	}
}

// slowRBAC never answers about the namespace "evil".
type slowRBAC struct{ RBAC }

func (s slowRBAC) Check(ctx context.Context, user kubeapi.User, r kube.Rule) (bool, error) {
	if r.Namespace == "evil" {
		<-ctx.Done()
		return false, ctx.Err()
	}
	return s.RBAC.Check(ctx, user, r)
}

func TestSlowNamespaceHidesNoOther(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, sub := newWorld(t), newObserver("evil//observe", "shop//observe")
		w.cfg.RBAC = slowRBAC{w.cfg.RBAC}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if visible, err := w.Visible(ctx, sub); err != nil || !visible("shop") || visible("bank") {
			t.Errorf("Visible() fails or is wrong: %v", err)
		}
		if v, err := w.View(ctx, sub, nil); err != nil || !view.Shows(v, "shop", "db") || view.Shows(v, "bank", "db") {
			t.Errorf("View() = %v, %v; want the user's namespaces", v, err)
		}
	})
}

func TestScopeKeepsNoState(t *testing.T) {
	w := newWorld(t)
	w.putPolicy(&commandv1.PolicyRow{Name: "first", Identities: []string{"spiffe://c/client/other"}})
	old := weak.Make(w.Root())
	visible, err := w.Visible(t.Context(), newObserver("shop//observe"))
	if err != nil {
		t.Fatal(err)
	}
	w.putPolicy(&commandv1.PolicyRow{Name: "second", Identities: []string{"spiffe://c/client/other"}})
	wait.Until(t, "the old state is collected", func() bool {
		runtime.GC()
		return old.Value() == nil
	})
	if !visible("shop") {
		t.Error("the scope lacks the user's namespace")
	}
}
