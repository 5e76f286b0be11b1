package rules

import (
	"go/importer"
	"go/token"
	"go/types"
	"io"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
)

// TestClientExposesNoInternalTypes checks that another module can name every
// type that it can reach through the SDK.
func TestClientExposesNoInternalTypes(t *testing.T) {
	loaded := loadExportData(t, "trivet/client/...")
	if len(loaded) == 0 {
		t.Fatal("found no client packages")
	}
	for _, p := range loaded {
		if isInternalPath(p.Path()) {
			continue
		}
		for _, name := range exposedInternalTypes(p) {
			t.Errorf("%s.%s exposes an internal type", p.Path(), name)
		}
	}
}

// TestExposedInternalTypes runs the checker on a package that breaks the rule
// in every way it knows.
func TestExposedInternalTypes(t *testing.T) {
	got := exposedInternalTypes(loadExportData(t, "./testdata/leaky")[0])
	want := []string{"Alias", "Const", "Embedded", "Field", "Generic", "Indirect", "Interface", "Method", "Param", "Var"}
	if !slices.Equal(got, want) {
		t.Errorf("exposedInternalTypes() = %v, want %v", got, want)
	}
}

// loadExportData compiles the packages that match pattern and returns their types.
func loadExportData(t *testing.T, pattern string) []*types.Package {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "go", "list", "-export", "-f", "{{.ImportPath}} {{.Export}}", pattern)
	cmd.Stderr = t.Output()
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("list %s: %v", pattern, err)
	}
	var loaded []*types.Package
	for line := range strings.Lines(string(out)) {
		path, file, _ := strings.Cut(strings.TrimSpace(line), " ")
		open := func(string) (io.ReadCloser, error) { return os.Open(file) }
		p, err := importer.ForCompiler(token.NewFileSet(), "gc", open).Import(path)
		if err != nil {
			t.Fatal(err)
		}
		loaded = append(loaded, p)
	}
	return loaded
}

func isInternalPath(path string) bool { return slices.Contains(strings.Split(path, "/"), "internal") }

// exposedInternalTypes returns the exported names of p from which one of
// trivet's internal types is reachable.
func exposedInternalTypes(p *types.Package) []string {
	return slices.DeleteFunc(p.Scope().Names(), func(name string) bool {
		return !token.IsExported(name) || !reachesInternal(p.Scope().Lookup(name).Type(), map[types.Type]bool{})
	})
}

func reachesInternal(typ types.Type, seen map[types.Type]bool) bool {
	if seen[typ] {
		return false
	}
	seen[typ] = true
	if named, ok := typ.(interface{ Obj() *types.TypeName }); ok {
		if p := named.Obj().Pkg(); p != nil && strings.HasPrefix(p.Path(), "trivet/") && isInternalPath(p.Path()) {
			return true
		}
	}
	return slices.ContainsFunc(visibleParts(typ), func(part types.Type) bool { return reachesInternal(part, seen) })
}

// visibleParts returns the types that another package can obtain from typ.
func visibleParts(typ types.Type) []types.Type {
	var parts []types.Type
	addIfExported := func(obj types.Object) {
		if obj.Exported() {
			parts = append(parts, obj.Type())
		}
	}
	switch typ := typ.(type) {
	case *types.Alias:
		parts = append(parts, typ.Rhs())
	case *types.Named:
		parts = append(slices.Collect(typ.TypeArgs().Types()), typ.Underlying())
		for method := range typ.Methods() {
			addIfExported(method)
		}
	case *types.Interface:
		parts = slices.Collect(typ.EmbeddedTypes())
		for method := range typ.Methods() {
			addIfExported(method)
		}
	case *types.Struct:
		for field := range typ.Fields() {
			if field.Exported() || field.Embedded() {
				parts = append(parts, field.Type())
			}
		}
	case *types.Signature:
		parts = append(parts, typ.Params(), typ.Results())
	case *types.Tuple:
		for v := range typ.Variables() {
			parts = append(parts, v.Type())
		}
	case *types.TypeParam:
		parts = append(parts, typ.Constraint())
	case *types.Map:
		parts = append(parts, typ.Key(), typ.Elem())
	case interface{ Elem() types.Type }: // pointer, slice, array or channel
		parts = append(parts, typ.Elem())
	}
	return parts
}
