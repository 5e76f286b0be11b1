//go:build linux

package grants

import (
	"strings"
	"testing"

	"trivet/internal/errs"
)

func TestDenialInDefaultNamespaceSuggestsAnother(t *testing.T) {
	for namespace, want := range map[string]bool{"default": true, "shop": false} {
		hint := errs.From(deniedByRBAC(Subject{}, Request{Namespace: namespace, Verb: Use})).Hint
		if strings.Contains(hint, "-n NAMESPACE") != want || !strings.Contains(hint, "kubectl create rolebinding") {
			t.Errorf("hint for namespace %s = %q", namespace, hint)
		}
	}
}
