//go:build linux

package grants

import (
	"strings"
	"testing"
)

func TestDenialSuggestsOnePermission(t *testing.T) {
	for verb, want := range map[Verb]string{Copy: "--allow copy", List: "--allow observe"} {
		hint := deniedByDefault(Subject{Identity: "spiffe://dev/client/bob"}, Request{Namespace: "shop", Verb: verb}).Hint
		if !strings.HasSuffix(hint, want) {
			t.Errorf("hint for %s = %q, want the suffix %q", verb, hint, want)
		}
	}
}
