// Package fieldtest finds the fields that a conversion between two structs forgets. It uses
// reflection, so a new field is checked without a change to any test.
//
// A field is named by its path, such as "Filter.Paths". A path also stands for the fields below it.
package fieldtest

import (
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"
)

// A Conversion describes a function from In to Out.
type Conversion[In, Out any] struct {
	// Convert must be deterministic. It returns an error if it rejects its input.
	Convert func(*In) (*Out, error)
	// Each of Samples turns an input whose fields all have arbitrary values into a valid one.
	// Fields that exclude each other need several samples. The default is one that changes nothing.
	Samples []func(*In)
	// Unused lists the fields of In that are not meant to affect Out.
	Unused []string
	// Unset lists the fields of Out that are not meant to come from In.
	Unset []string
}

// Check fails the test unless each field of In changes the result of some sample when it is cleared,
// and each field of Out is set in some result. It also fails if Unused or Unset has a needless entry.
func (c Conversion[In, Out]) Check(t testing.TB) {
	t.Helper()
	if c.Samples == nil {
		c.Samples = append(c.Samples, func(*In) {})
	}
	used, set := map[string]bool{}, map[string]bool{}
	for i, sample := range c.Samples {
		full, err := c.convertWithout("", sample)
		if err != nil {
			t.Fatalf("sample %d is rejected; give its fields valid values: %v", i, err)
		}
		if again, _ := c.convertWithout("", sample); !reflect.DeepEqual(full, again) {
			t.Fatalf("sample %d gives different results, which would hide a dropped field", i)
		}
		for path, values := range full {
			set[path] = set[path] || values != nil
		}
		for path := range flatten(new(In)) {
			partial, _ := c.convertWithout(path, sample) // a rejection is a change too
			used[path] = used[path] || !reflect.DeepEqual(full, partial)
		}
	}
	in, out := reflect.TypeFor[In](), reflect.TypeFor[Out]()
	report(t, used, c.Unused, fmt.Sprintf("of %v does not reach %v; convert it, or list it in Unused", in, out))
	report(t, set, c.Unset, fmt.Sprintf("of %v is not set from %v; set it, or list it in Unset", out, in))
}

// convertWithout converts a sample in which one field is cleared.
func (c Conversion[In, Out]) convertWithout(cleared string, sample func(*In)) (map[string][]any, error) {
	in := Fill[In]()
	sample(in)
	walk(in, false, func(path string, v reflect.Value) {
		if path == cleared {
			v.SetZero()
		}
	})
	out, err := c.Convert(in)
	if err != nil {
		return nil, err
	}
	return flatten(out), nil
}

func report(t testing.TB, passed map[string]bool, exceptions []string, problem string) {
	t.Helper()
	needed := map[string]bool{}
	for _, path := range slices.Sorted(maps.Keys(passed)) {
		if passed[path] {
			continue
		}
		if i := slices.IndexFunc(exceptions, func(e string) bool { return strings.HasPrefix(path+".", e+".") }); i >= 0 {
			needed[exceptions[i]] = true
		} else {
			t.Errorf("field %s %s", path, problem)
		}
	}
	for _, e := range exceptions {
		if !needed[e] {
			t.Errorf("field %s is listed as an exception, but is none", e)
		}
	}
}

// Fill returns a T whose fields are not zero, except for interfaces and other packages' opaque structs.
func Fill[T any]() *T {
	value := new(T)
	walk(value, true, func(_ string, v reflect.Value) { v.Set(makeNonzero(v.Type())) })
	return value
}

func makeNonzero(t reflect.Type) reflect.Value {
	if t == reflect.TypeFor[time.Duration]() {
		return reflect.ValueOf(1500 * time.Millisecond) // sets both fields of a protobuf Duration
	}
	v := reflect.New(t).Elem()
	switch t.Kind() {
	case reflect.Bool:
		v.SetBool(true)
	case reflect.String:
		v.SetString("x")
	case reflect.Slice:
		return reflect.Append(v, makeNonzero(t.Elem()))
	case reflect.Map:
		v = reflect.MakeMap(t)
		v.SetMapIndex(makeNonzero(t.Key()), makeNonzero(t.Elem()))
	case reflect.Pointer:
		v.Set(reflect.New(t.Elem()))
		v.Elem().Set(makeNonzero(t.Elem()))
	case reflect.Func:
		return reflect.MakeFunc(t, func([]reflect.Value) []reflect.Value { panic("a placeholder was called") })
	default:
		if v.CanInt() || v.CanUint() || v.CanFloat() {
			return reflect.ValueOf(1).Convert(t)
		}
	}
	return v
}

// flatten returns the values of all fields by path, without the empty ones. A field below a slice can have several.
func flatten(root any) map[string][]any {
	fields := map[string][]any{}
	walk(root, false, func(path string, v reflect.Value) {
		values := fields[path]
		isCollection := v.Kind() == reflect.Map || v.Kind() == reflect.Slice
		switch {
		case v.IsZero(), isCollection && v.Len() == 0:
		case v.Kind() == reflect.Func:
			values = append(values, true) // functions cannot be compared
		default:
			values = append(values, v.Interface())
		}
		fields[path] = values
	})
	return fields
}

// walk visits the innermost fields of the struct that root points to. Below a nil pointer or an empty slice,
// it visits those of a new value, which it stores if grow is set.
func walk(root any, grow bool, visit func(path string, v reflect.Value)) {
	v := reflect.ValueOf(root).Elem()
	walker{home: v.Type().PkgPath(), grow: grow, visit: visit}.walk("", v)
}

type walker struct {
	home  string // the package whose unexported fields count
	grow  bool
	visit func(path string, v reflect.Value)
}

func (w walker) walk(path string, v reflect.Value) {
	fields := w.listFields(v.Type())
	if fields == nil {
		w.visit(strings.TrimPrefix(path, "."), v)
		return
	}
	if v.Kind() != reflect.Struct && v.IsNil() {
		if w.grow {
			v.Set(makeNonzero(v.Type()))
		} else {
			v = makeNonzero(v.Type())
		}
	}
	switch v.Kind() {
	case reflect.Pointer:
		w.walk(path, v.Elem())
	case reflect.Slice:
		for i := range v.Len() {
			w.walk(path, v.Index(i))
		}
	default:
		for _, f := range fields {
			// NewAt makes an unexported field settable.
			w.walk(path+"."+f.Name, reflect.NewAt(f.Type, v.FieldByIndex(f.Index).Addr().UnsafePointer()).Elem())
		}
	}
}

// listFields returns the fields that count in a struct, or in the structs that t points to or lists.
func (w walker) listFields(t reflect.Type) (fields []reflect.StructField) {
	switch t.Kind() {
	case reflect.Pointer, reflect.Slice:
		return w.listFields(t.Elem())
	case reflect.Struct:
		_, isMessage := reflect.PointerTo(t).MethodByName("ProtoReflect")
		for i := range t.NumField() {
			if f := t.Field(i); f.IsExported() || (f.PkgPath == w.home && !isMessage) {
				fields = append(fields, f)
			}
		}
	}
	return fields
}
