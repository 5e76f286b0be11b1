package main

import (
	"cmp"
	"fmt"
	"go/ast"
	"go/types"
	"path"
	"reflect"
	"slices"
	"strings"

	"golang.org/x/tools/go/packages"
	"golang.org/x/tools/go/types/typeutil"
)

const renderPackage = "trivet/internal/output/render"

// An outputReader finds the JSON that a package prints, and names its keys as jq does.
type outputReader struct {
	*surface
	pkg      *packages.Package
	printed  map[types.Type]bool       // the named types that occur in any output
	assigned map[types.Object]ast.Expr // the first value of each local variable
	origin   string                    // of the output that is being read
}

func (r *outputReader) readAssignment(a *ast.AssignStmt) {
	if id, ok := a.Lhs[0].(*ast.Ident); ok && r.pkg.TypesInfo.Defs[id] != nil {
		r.assigned[r.pkg.TypesInfo.Defs[id]] = a.Rhs[0]
	}
}

func (r *outputReader) readCall(call *ast.CallExpr) {
	f := typeutil.StaticCallee(r.pkg.TypesInfo, call)
	if f == nil || f.Pkg() == nil {
		return
	}
	// Events and errors are encoded without a printer. The console's JSON is only for its own pages.
	isCommand := strings.HasPrefix(r.pkg.PkgPath, "trivet/cmd/trivet/internal/cli") && !strings.Contains(r.pkg.PkgPath, "/console")
	if f.FullName() == "encoding/json.Marshal" && (isCommand || r.pkg.PkgPath == renderPackage) {
		r.readValue("", call.Args[0])
	}
	if f.Pkg().Path() != renderPackage {
		return
	}
	switch f.Name() {
	case "List":
		r.readValue(".items", call.Args[1])
	case "Object":
		r.readValue("", call.Args[1])
	case "Resultf", "WriteLine", "writeDocument":
		r.readValue("", call.Args[0])
	}
}

func (r *outputReader) readValue(key string, value ast.Expr) {
	info := r.pkg.TypesInfo
	t, file := info.TypeOf(value), path.Base(r.pkg.Fset.Position(value.Pos()).Filename)
	r.origin = fmt.Sprintf("JSON of %s in %s/%s", types.TypeString(t, (*types.Package).Name), r.pkg.Name, file)
	if id, ok := value.(*ast.Ident); ok {
		value = cmp.Or(r.assigned[info.Uses[id]], value)
	}
	literal, isLiteral := value.(*ast.CompositeLit)
	if _, isMap := t.(*types.Map); !isMap || !isLiteral {
		r.readType(key, t, nil)
		return
	}
	for _, e := range literal.Elts {
		if entry, ok := e.(*ast.KeyValueExpr); ok {
			r.readKey("."+stringValue(info, entry.Key), info.TypeOf(entry.Value), nil)
		}
	}
}

func (r *outputReader) readKey(key string, t types.Type, parents []types.Type) {
	r.readWord(path.Ext(key)[1:]) // a key may move from a map to a struct
	r.promise(r.origin, key, label("type", r.readType(key, t, parents)))
}

// readType reads the keys below key, and returns the JSON type of t if it is known.
func (r *outputReader) readType(key string, t types.Type, parents []types.Type) string {
	t = types.Unalias(t)
	if slices.Contains(parents, t) {
		return "object"
	}
	r.printed[t] = true
	if methods := types.NewMethodSet(types.NewPointer(t)); methods.Lookup(nil, "MarshalText") != nil {
		return "string"
	} else if methods.Lookup(nil, "MarshalJSON") != nil {
		return ""
	}
	switch u := t.Underlying().(type) {
	case *types.Basic:
		kinds := map[types.BasicInfo]string{types.IsString: "string", types.IsBoolean: "boolean"}
		return cmp.Or(kinds[u.Info()&(types.IsString|types.IsBoolean)], "number")
	case *types.Pointer:
		return r.readType(key, u.Elem(), parents)
	case *types.Slice:
		return "array of " + r.readType(key+"[]", u.Elem(), parents)
	case *types.Map:
		return "map of " + r.readType(key+"[]", u.Elem(), parents)
	case *types.Struct:
		r.readFields(key, u, append(parents, t))
		return "object"
	}
	return ""
}

func (r *outputReader) readFields(key string, s *types.Struct, parents []types.Type) {
	for i := range s.NumFields() {
		name, options, _ := strings.Cut(reflect.StructTag(s.Tag(i)).Get("json"), ",")
		switch field := s.Field(i); {
		case name == "" && field.Embedded():
			r.readType(key, field.Type(), parents)
		case name != "" && name != "-":
			r.readKey(key+"."+name, field.Type(), parents)
			if !strings.Contains(options, "omit") {
				r.promise(r.origin, key+"."+name, "present even if empty")
			}
		}
	}
}
