package main

import (
	"errors"
	"fmt"
	"go/ast"
	"go/constant"
	"go/parser"
	"go/token"
	"go/types"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/tools/go/packages"
	"golang.org/x/tools/go/types/typeutil"
)

// readCode reads the Go code of the command and the SDK. It compiles nothing.
func (s *surface) readCode(dir string) error {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return err
	}
	patterns := []string{"./cmd/trivet"}
	for _, d := range s.sdk {
		patterns = append(patterns, "./"+d+"/...")
	}
	roots, err := packages.Load(&packages.Config{
		Mode: packages.LoadAllSyntax, Dir: dir, Env: append(os.Environ(), "GOOS=linux", "CGO_ENABLED=0"),
		ParseFile: func(fset *token.FileSet, name string, src []byte) (*ast.File, error) {
			file, err := parser.ParseFile(fset, name, src, parser.SkipObjectResolution)
			if err == nil && !strings.HasPrefix(name, dir+string(filepath.Separator)) {
				dropBodies(file)
			}
			return file, err
		},
	}, patterns...)
	if err != nil {
		return err
	}
	for _, p := range roots {
		if p.Name != "main" && !strings.Contains(p.PkgPath+"/", "/internal/") {
			s.api[p.PkgPath] = p.Types
		}
	}
	own := slices.DeleteFunc(slices.Collect(packages.Postorder(roots)), func(p *packages.Package) bool {
		return !strings.HasPrefix(p.PkgPath, "trivet/")
	})
	printed := map[types.Type]bool{}
	for _, p := range own {
		if len(p.Errors) > 0 {
			return errors.New(p.Errors[0].Error())
		}
		s.readPackage(p, printed)
	}
	for _, p := range own {
		s.readConstants(p.Types.Scope(), printed)
	}
	s.joinWords()
	s.dropInternalEnums()
	return nil
}

// dropBodies saves most of the time that a library's type check takes. The errors that this causes there are ignored.
func dropBodies(file *ast.File) {
	for _, decl := range file.Decls {
		if f, ok := decl.(*ast.FuncDecl); ok {
			f.Body = nil
		}
	}
}

func (s *surface) readPackage(p *packages.Package, printed map[types.Type]bool) {
	out := outputReader{surface: s, pkg: p, printed: printed, assigned: map[types.Object]ast.Expr{}}
	for _, file := range p.Syntax {
		for node := range ast.Preorder(file) {
			switch n := node.(type) {
			case *ast.BasicLit:
				s.readWord(stringValue(p.TypesInfo, n))
			case *ast.CompositeLit:
				s.readExitCodes(p, n)
				s.readMessage(p.TypesInfo, n, printed)
			case *ast.AssignStmt:
				out.readAssignment(n)
			case *ast.CallExpr:
				out.readCall(n)
				s.readFlagType(p.TypesInfo, n)
			}
		}
	}
}

// readExitCodes reads the table that gives each kind of error its exit code.
func (s *surface) readExitCodes(p *packages.Package, table *ast.CompositeLit) {
	if p.PkgPath != renderPackage || !strings.HasSuffix(p.TypesInfo.TypeOf(table).String(), ".Code]int") {
		return
	}
	for _, e := range table.Elts {
		if entry, ok := e.(*ast.KeyValueExpr); ok {
			s.promise("exit codes", fmt.Sprint("exit code ", p.TypesInfo.Types[entry.Value].Value), "used for "+types.ExprString(entry.Key))
		}
	}
}

// readFlagType reads a call such as flags.IntVarP. The reference shows only a name for a flag's value.
func (s *surface) readFlagType(info *types.Info, call *ast.CallExpr) {
	f := typeutil.StaticCallee(info, call)
	if f == nil || !strings.Contains(f.FullName(), "pflag.FlagSet") {
		return
	}
	params := slices.Collect(f.Signature().Params().Variables())
	i := slices.IndexFunc(params, func(v *types.Var) bool { return v.Name() == "name" })
	if i >= 0 && params[len(params)-1].Name() == "usage" {
		flag := "--" + stringValue(info, call.Args[i])
		kind := strings.TrimSuffix(strings.TrimSuffix(f.Name(), "P"), "Var")
		s.record("types of flags", fact{flag, ""}, false) // the reference has the flag under its command
		s.record("types of flags", fact{flag, label("type", kind)}, s.shown[flag])
	}
}

// stringValue returns the value of e, or "" if it is not a constant string.
func stringValue(info *types.Info, e ast.Expr) string {
	if v := info.Types[e].Value; v != nil && v.Kind() == constant.String {
		return constant.StringVal(v)
	}
	return ""
}
