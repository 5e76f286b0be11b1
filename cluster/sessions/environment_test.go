//go:build linux

package sessions

import (
	"testing"

	"github.com/google/go-cmp/cmp"

	commandv1 "trivet/proto/trivet/command/v1"
	_ "trivet/test/kit/strict"
)

func TestPolicyWithholdsVariables(t *testing.T) {
	t.Parallel()
	env := map[string]string{"DB_PASSWORD": "x", "COLOR": "blue"}
	for _, c := range []struct {
		globs []string
		want  map[string]string
	}{
		{nil, map[string]string{"DB_PASSWORD": "x", "COLOR": "blue"}},
		{[]string{"*PASSWORD"}, map[string]string{"COLOR": "blue"}},
		{[]string{"*"}, map[string]string{}},
	} {
		got := withoutWithheld(&commandv1.PolicyRow{WithheldEnvironment: c.globs}, env)
		if d := cmp.Diff(c.want, got); d != "" {
			t.Errorf("%v (-want +got):\n%s", c.globs, d)
		}
	}
	if len(env) != 2 {
		t.Error("the row's map was modified")
	}
}
