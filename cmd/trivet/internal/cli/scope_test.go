package cli_test

import (
	"testing"

	"trivet/cmd/trivet/internal/cli"
	_ "trivet/test/kit/strict"
)

func TestScopeFindsTheEndOfACommand(t *testing.T) {
	a := &cli.App{Flags: cli.GlobalFlags{Namespace: "shop"}}
	for hint, want := range map[string]string{
		"run `trivet list -A`":                  "run `trivet list -A`",
		"check `trivet list` and `trivet top`":  "check `trivet -n shop list` and `trivet -n shop top`",
		"pods (trivet list) and (trivet top)":   "pods (trivet -n shop list) and (trivet -n shop top)",
		"for example: trivet exec -- grep -n a": "for example: trivet -n shop exec -- grep -n a",
	} {
		if got := a.Scope(hint); got != want {
			t.Errorf("Scope(%q) = %q, want %q", hint, got, want)
		}
	}
}
