package config

import (
	"reflect"

	"github.com/invopop/jsonschema"
)

// Schema returns the JSON Schema (draft 2020-12) for files of type T. Descriptions
// come from the fields' doc tags, and defaults from [Defaulter].
func Schema[T any]() *jsonschema.Schema {
	r := jsonschema.Reflector{
		Anonymous:                  true,
		DoNotReference:             true,
		RequiredFromJSONSchemaTags: true, // every key is optional
		Mapper:                     customSchema,
		LookupComment:              fieldDoc,
	}
	v := newWithDefaults[T]()
	s := r.Reflect(v)
	addDefaults(s, reflect.ValueOf(v).Elem())
	return s
}

// customSchema returns the schema for t, or nil to derive it by reflection.
func customSchema(t reflect.Type) *jsonschema.Schema {
	switch {
	case t == reflect.TypeFor[Duration]():
		return &jsonschema.Schema{Type: "string", Examples: []any{"500ms", "2h"}}
	case isUnmarshaler(t):
		return &jsonschema.Schema{Type: "string"}
	}
	return nil
}

func fieldDoc(t reflect.Type, name string) string {
	if name == "" { // the type itself
		return ""
	}
	f, _ := t.FieldByName(name)
	return f.Tag.Get("doc")
}

// addDefaults records the non-zero values in v as defaults in s.
func addDefaults(s *jsonschema.Schema, v reflect.Value) {
	switch {
	case s == nil || v.IsZero():
		return
	case s.Properties == nil:
		s.Default = v.Interface()
	default:
		v = reflect.Indirect(v)
		for key, f := range fieldsOf(v.Type()) {
			addDefaults(s.Properties.Value(key), v.FieldByIndex(f.Index))
		}
	}
}
