package selfcheck

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"go.uber.org/goleak"

	"trivet/local/network/sandbox"
	"trivet/local/session/proctree"
	"trivet/test/kit/errtest"
)

func TestMain(m *testing.M) {
	sandbox.RunHelper()
	RunProbe()
	goleak.VerifyTestMain(m)
}

func TestChecksPassAndLeaveNothing(t *testing.T) {
	home := t.TempDir()
	t.Setenv("TMPDIR", home)
	t.Setenv("http_proxy", "http://127.0.0.1:1")
	tried := slices.DeleteFunc(slices.Clone(modes), func(c check) bool {
		usable := c.name == "proxy" || (c.name == "namespace" && sandbox.Check() == nil)
		return !usable
	})
	for _, r := range runChecks(t.Context(), Config{StateDir: filepath.Join(home, ".config", "trivet"), Getenv: os.Getenv}, tried, features) {
		if r.Level != OK {
			t.Errorf("%+v", r)
		}
	}
	if left, _ := os.ReadDir(home); len(left) > 0 {
		t.Errorf("the checks left %v", left)
	}
}

func TestVerdicts(t *testing.T) {
	failing := func(results ...error) (checks []check) {
		for _, err := range results {
			checks = append(checks, check{hint: "fix it", run: func(context.Context, Config) error { return err }})
		}
		return checks
	}
	broken, absent := errors.New("broken"), absentError{errors.New("absent")}
	for want, checks := range map[string][2][]check{
		"[skipped warning ok]":       {failing(absent, broken, nil)},
		"[skipped warning critical]": {failing(absent, broken)},
		"[ok critical warning ok]":   {failing(nil), failing(broken, fs.ErrPermission, nil)},
	} {
		var got []Level
		for _, r := range runChecks(t.Context(), Config{}, checks[0], checks[1]) {
			got = append(got, r.Level)
			if r.Level != OK && r.Hint == "" {
				t.Errorf("%+v has no hint", r)
			}
		}
		if fmt.Sprint(got) != want {
			t.Errorf("levels = %v, want %s", got, want)
		}
	}
}

// A command that bypasses its mode must not pass.
func TestProbeReportsFailure(t *testing.T) {
	err := withStandIn(func(ctx context.Context, _ Config, pod *standIn) error {
		return pod.fetch(ctx, proctree.Options{}, probeFetch, serviceURL, "http://127.0.0.1:1")
	})(t.Context(), Config{})
	if !errtest.Is(err, "UNKNOWN: refused") {
		t.Errorf("fetch() = %v, want a refusal", err)
	}
}
