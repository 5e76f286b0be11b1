//go:build e2e

package intercept

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"trivet/cmd/trivet/internal/cli/clitest"
	"trivet/test/kit/needs"
)

func TestWorkloadEnvironmentDoesNotRunCode(t *testing.T) {
	t.Parallel()
	needs.Programs(t, "bash")
	script := filepath.Join(t.TempDir(), "startup.sh")
	if err := os.WriteFile(script, []byte("echo injected >&2"), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, tt := range []struct{ name, value string }{
		{"BASH_ENV", "$(echo injected >&2)"},
		{"BASH_ENV", script},
		{"BASH_FUNC_true%%", "() { echo injected >&2; }"},
		{"WORKERS", "a[$(echo injected >&2; echo 0)]"},
	} {
		fx := clitest.New(t, 1, NewCommand)
		fx.Manager.Change(func() { fx.Manager.Template.Environment = map[string]string{"APP": "web", tt.name: tt.value} })
		run := func(flags ...string) string {
			stdout, stderr, code := fx.Run(slices.Concat(
				[]string{"intercept", "web", "--name", "api", "--all", "-p", "9"}, flags,
				[]string{"--", "bash", "-c", "true $((WORKERS)); echo $APP"})...)
			if code != 0 || stdout != "web\n" {
				t.Fatalf("%s: exit %d, stdout %q, stderr %s", tt.name, code, stdout, stderr)
			}
			return stderr
		}
		if stderr := run(); strings.Contains(stderr, "injected") || !strings.Contains(stderr, "withheld: "+tt.name+"\n") {
			t.Errorf("%s was not withheld:\n%s", tt.name, stderr)
		}
		// This also proves that the payload works.
		if stderr := run("--env", tt.name); !strings.Contains(stderr, "injected") || strings.Contains(stderr, "withheld") {
			t.Errorf("%s was withheld despite --env:\n%s", tt.name, stderr)
		}
	}
}
