package main

import (
	"strings"
	"testing"

	"trivet/cmd/trivet/internal/cli/clitest"
)

func TestCompletion(t *testing.T) {
	fx := clitest.New(t, 2, commands...)
	fx.Manager.Populate(clitest.Epoch)
	for line, want := range map[string]string{
		"catch w":                "web",
		"list z":                 "",
		"intercept w":            "web",
		"context use shop":       "shop shop-operator",
		"admin server transfer ": "s1 s2",
		"status --output j":      "json jsonl",
		"admin set nodes/e":      "nodes/expire-after",
	} {
		out, _, code := fx.Run(append([]string{"__complete"}, strings.Split(line, " ")...)...)
		lines := strings.Fields(out)
		if code != 0 || len(lines) == 0 || strings.Join(lines[:len(lines)-1], " ") != want {
			t.Errorf("%q: exit %d, %q, want %q", line, code, lines, want)
		}
	}
}

func TestCompletionWithHungServer(t *testing.T) {
	fx := clitest.New(t, 1, commands...)
	fx.Manager.Servers[0].Hang()
	out, _, _ := fx.Run("__complete", "catch", "")
	if got := strings.Fields(out); len(got) != 1 {
		t.Errorf("completed %q", got)
	}
}
