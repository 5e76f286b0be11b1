//go:build linux

package grants

import (
	"regexp"
	"strings"
	"testing"

	"trivet/internal/errs"
	commandv1 "trivet/proto/trivet/command/v1"
)

func TestDenialInDefaultNamespaceSuggestsAnother(t *testing.T) {
	for namespace, want := range map[string]bool{"default": true, "shop": false} {
		hint := errs.From(deniedByRBAC(Subject{}, Request{Namespace: namespace, Verb: Use})).Hint
		if strings.Contains(hint, "-n NAMESPACE") != want || !strings.Contains(hint, "kubectl create rolebinding") {
			t.Errorf("hint for namespace %s = %q", namespace, hint)
		}
	}
}

func TestDenialNamesTheUsersNamespaces(t *testing.T) {
	w := newWorld(t)
	w.putPolicy(&commandv1.PolicyRow{Name: "bob", Identities: []string{"spiffe://c/client/bob"}, Namespaces: []string{"shop"}, AllowCopy: true})
	alice, bob := login("client", "shop//connect", "web//connect"), Subject{Identity: "spiffe://c/client/bob"}
	for _, c := range []struct {
		sub             Subject
		namespace, want string
	}{
		{alice, "shpo", `^did you mean -n shop\?$`},
		{bob, "shpo", `^did you mean -n shop\?$`},
		{alice, "default", `^did you mean -n shop or -n web\? Otherwise, .* -n default$`},
		{alice, "billing", `^did you mean -n shop or -n web\? Otherwise, .* rolebinding .* -n billing$`},
		// Only the verb is missing.
		{alice, "shop", `^an administrator .* -n shop$`},
		{bob, "shop", `^an operator can grant`},
		{login("client", "//connect"), "shpo", `^an administrator`},
	} {
		err := w.Require(t.Context(), c.sub, Request{c.namespace, "api", Replace})
		if hint := errs.From(err).Hint; !IsDenied(err) || !regexp.MustCompile(c.want).MatchString(hint) {
			t.Errorf("%s in %s: %v with the hint %q, want %s", c.sub.Identity, c.namespace, err, hint, c.want)
		}
	}
}
