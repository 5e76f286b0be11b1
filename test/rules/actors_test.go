//go:build linux

package rules

import (
	"go/ast"
	"go/constant"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/google/go-cmp/cmp"

	"trivet/test/kit/fault"
)

const actorPackage = "trivet/internal/actor"

// A kind of actor that is in fault.Actors must have a row in TestActorMatrix.
func TestEveryKindOfActorIsListed(t *testing.T) {
	var found, listed []string
	for _, p := range listPackages(t) {
		if slices.Contains(p.Imports, actorPackage) && !within(p.ImportPath, "trivet/test") {
			found = append(found, findActorKinds(t, p)...)
		}
	}
	page, err := os.ReadFile("../../docs/design/failures.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, a := range fault.Actors {
		listed = append(listed, a.Kind)
		if len(submatches("(?m)^(. "+a.Process+" . .*`"+a.Kind+"`)", string(page))) == 0 {
			t.Errorf("docs/design/failures.md does not say what a failure of %v costs", a)
		}
	}
	slices.Sort(found)
	slices.Sort(listed)
	if diff := cmp.Diff(found, listed); diff != "" {
		t.Errorf("kinds of actor (-source +fault.Actors):\n%s", diff)
	}
}

// findActorKinds returns the distinct constants that p uses as an actor.Kind.
func findActorKinds(t *testing.T, p pkg) (kinds []string) {
	t.Helper()
	fset := token.NewFileSet()
	var files []*ast.File
	for _, name := range p.GoFiles {
		file, err := parser.ParseFile(fset, filepath.Join(p.Dir, name), nil, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		files = append(files, file)
	}
	// Only one import matters here, so the errors about the others do not.
	config := types.Config{Error: func(error) {}, Importer: importer.ForCompiler(fset, "gc", func(path string) (io.ReadCloser, error) {
		if path != actorPackage {
			return nil, os.ErrNotExist
		}
		return os.Open(actorExportData())
	})}
	info := types.Info{Types: make(map[ast.Expr]types.TypeAndValue)}
	_, _ = config.Check(p.ImportPath, fset, files, &info)
	for _, expr := range info.Types {
		if expr.Value != nil && expr.Type.String() == actorPackage+".Kind" {
			kinds = append(kinds, constant.StringVal(expr.Value))
		}
	}
	slices.Sort(kinds)
	return slices.Compact(kinds)
}

var actorExportData = sync.OnceValue(func() string {
	path, _ := exec.Command("go", "list", "-export", "-f", "{{.Export}}", actorPackage).Output() // after a failure, no kind is found
	return strings.TrimSpace(string(path))
})
