package rules

import (
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
)

// isTestCode reports whether a package serves tests, like testing, httptest and test/kit.
func isTestCode(path string) bool {
	elements := strings.Split(path, "/")
	return slices.ContainsFunc(elements, func(e string) bool { return e == "testing" || e == "fake" || strings.HasSuffix(e, "test") })
}

// The rule covers trivet's own packages. hashicorp/raft, for one, imports testing.
func TestBinaryHasNoTestCode(t *testing.T) {
	const binary = "trivet/cmd/trivet"
	all := listPackages(t)
	for _, path := range append([]string{binary}, all[binary].Deps...) {
		for _, imp := range all[path].Imports {
			if isTestCode(imp) {
				t.Errorf("%s is part of the binary, and imports %s", path, imp)
			}
		}
	}
}

// Without package strict, a test would pass although the code under test has panicked.
func TestTestsAreStrict(t *testing.T) {
	const hooks, checker = "trivet/internal/runtime/bughook", "trivet/test/kit/strict"
	for _, tags := range []string{"", "e2e"} {
		cmd := exec.Command("go", "list", "-test", "-tags="+tags, "-f", `{{.ImportPath}} {{join .Deps " "}}`, "trivet/...")
		cmd.Env = append(os.Environ(), "GOOS=linux")
		cmd.Stderr = os.Stderr
		out, err := cmd.Output()
		if err != nil {
			t.Fatalf("list tests: %v", err)
		}
		for line := range strings.Lines(string(out)) {
			linked := strings.Fields(line)
			path, isTest := strings.CutSuffix(linked[0], ".test")
			if isTest && slices.Contains(linked, hooks) && !slices.Contains(linked, checker) {
				t.Errorf("with the tags %q, the tests of %s would miss a recovered panic; import _ %q in one of them", tags, path, checker)
			}
		}
	}
}
