package config

import (
	"encoding/json"
	"reflect"
	"slices"
	"strings"
)

// A Value is the effective value of one configuration key.
type Value struct {
	Key   string          `json:"key"`
	Value json.RawMessage `json:"value"`
	// Source is "file", an environment variable name, or "default". A value in the
	// file that equals the default is reported as "default".
	Source string `json:"source"`
}

// Explain applies [Load] and [Overlay] and returns each non-zero value with its
// source, sorted by key.
func Explain[T any](path, prefix string, lookup func(string) (string, bool)) ([]Value, error) {
	data, err := readFile(path)
	if err != nil {
		return nil, err
	}
	loaded, err := Parse[T](path, data)
	if err != nil {
		return nil, err
	}
	fromFile := flatten("", reflect.ValueOf(loaded).Elem())
	defaults := newWithDefaults[T]()
	initial := flatten("", reflect.ValueOf(defaults).Elem())
	if err := Overlay(loaded, prefix, lookup); err != nil {
		return nil, err
	}
	var out []Value
	for key, value := range flatten("", reflect.ValueOf(loaded).Elem()) {
		v := Value{Key: key, Value: value, Source: "file"}
		variable := prefix + upperSnake(strings.ReplaceAll(key, ".", "_"))
		if text, ok := lookup(variable); ok && text != "" {
			v.Source = variable
		} else if string(fromFile[key]) == string(initial[key]) {
			v.Source = "default"
		}
		out = append(out, v)
	}
	slices.SortFunc(out, func(a, b Value) int { return strings.Compare(a.Key, b.Key) })
	return out, nil
}

// flatten returns the non-zero leaf values of v by key path.
func flatten(path string, v reflect.Value) map[string]json.RawMessage {
	out := map[string]json.RawMessage{}
	for name, f := range fieldsOf(v.Type()) {
		field, at := v.FieldByIndex(f.Index), joinPath(path, name)
		if field.Kind() == reflect.Struct && !isUnmarshaler(field.Type()) {
			for k, x := range flatten(at, field) {
				out[k] = x
			}
			continue
		}
		if field.IsZero() {
			continue
		}
		if raw, err := json.Marshal(field.Interface()); err == nil {
			out[at] = raw
		}
	}
	return out
}
