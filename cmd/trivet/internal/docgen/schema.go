//go:build linux

package main

import (
	"reflect"

	"github.com/invopop/jsonschema"

	"trivet/internal/config"
)

// reflectSchema returns the JSON Schema for configuration files of type T. Descriptions
// come from the fields' doc tags, and defaults from [config.Defaulter].
func reflectSchema[T any]() *jsonschema.Schema {
	r := jsonschema.Reflector{
		Anonymous:                  true,
		DoNotReference:             true,
		RequiredFromJSONSchemaTags: true, // every key is optional
		Mapper:                     customSchema,
		LookupComment:              fieldDoc,
	}
	v := new(T)
	if d, ok := any(v).(config.Defaulter); ok {
		d.SetDefaults()
	}
	s := r.Reflect(v)
	addDefaults(s, reflect.ValueOf(v).Elem())
	return s
}

// customSchema returns the schema for t, or nil to derive it by reflection.
func customSchema(t reflect.Type) *jsonschema.Schema {
	switch {
	case t == reflect.TypeFor[config.Duration]():
		return &jsonschema.Schema{Type: "string", Examples: []any{"500ms", "2h"}}
	case config.IsUnmarshaler(t):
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
		for key, f := range config.Fields(v.Type()) {
			addDefaults(s.Properties.Value(key), v.FieldByIndex(f.Index))
		}
	}
}
