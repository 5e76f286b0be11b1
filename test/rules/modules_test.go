package rules

import (
	"flag"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

var rewrite = flag.Bool("rewrite", false, "update the lists of modules in testdata")

// maxSDKModules is the most that a program may link by importing package client, trivet included.
const maxSDKModules = 20

// The lists are checked in, so that a new dependency shows in review.
func TestLinkedModules(t *testing.T) {
	for pkg, file := range map[string]string{"trivet/client": "testdata/sdk-modules.txt", "trivet/cmd/trivet": "testdata/binary-modules.txt"} {
		modules := listModules(t, pkg)
		if pkg == "trivet/client" && len(modules) > maxSDKModules {
			t.Errorf("%s links %d modules, want at most %d", pkg, len(modules), maxSDKModules)
		}
		if *rewrite {
			if err := os.WriteFile(file, []byte(strings.Join(modules, "\n")+"\n"), 0o644); err != nil {
				t.Fatal(err)
			}
		}
		recorded, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		if diff := cmp.Diff(strings.Fields(string(recorded)), modules); diff != "" {
			t.Errorf("modules of %s (-%s +linked):\n%sIf this is intended, run: go test ./test/rules -run LinkedModules -rewrite", pkg, file, diff)
		}
	}
}

// listModules returns the sorted paths of the modules that pkg links on any system.
func listModules(t *testing.T, pkg string) (modules []string) {
	t.Helper()
	for _, goos := range []string{"linux", "darwin", "windows"} {
		cmd := exec.CommandContext(t.Context(), "go", "list", "-deps", "-f", "{{with .Module}}{{.Path}}{{end}}", pkg)
		cmd.Env, cmd.Stderr = append(os.Environ(), "GOOS="+goos, "GOARCH=amd64", "CGO_ENABLED=0"), t.Output()
		out, err := cmd.Output()
		if err != nil {
			t.Fatalf("list the modules of %s for %s: %v", pkg, goos, err)
		}
		modules = append(modules, strings.Fields(string(out))...)
	}
	slices.Sort(modules)
	return slices.Compact(modules)
}
