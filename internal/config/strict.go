package config

import (
	"bytes"
	"cmp"
	"encoding"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// checkDocument validates a JSON document against the type of v. On its own,
// encoding/json would ignore the case of keys and stop at the first error.
func checkDocument(file string, doc []byte, v any) error {
	var c checker
	c.checkValue("", doc, reflect.TypeOf(v).Elem())
	if len(c.problems) == 0 {
		return nil
	}
	return errs.Errorf(codes.InvalidArgument, "%s: %s", file, strings.Join(c.problems, "; ")).WithHint("%s", c.hint)
}

type checker struct {
	problems []string
	// hint lists the keys that are valid in place of the first unknown one.
	hint string
}

func (c *checker) errorf(path, format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	if path != "" {
		text = path + ": " + text
	}
	c.problems = append(c.problems, text)
}

func (c *checker) checkValue(path string, raw json.RawMessage, t reflect.Type) {
	for t.Kind() == reflect.Pointer && !IsUnmarshaler(t) {
		t = t.Elem()
	}
	if string(raw) == "null" { // a key without a value keeps the default
		return
	}
	if IsUnmarshaler(t) || t.Kind() == reflect.Interface {
		c.checkLeaf(path, raw, t)
		return
	}
	switch t.Kind() {
	case reflect.Struct:
		if object, ok := c.decodeObject(path, raw); ok {
			c.checkFields(path, object, t)
		}
	case reflect.Map:
		if object, ok := c.decodeObject(path, raw); ok {
			for _, key := range slices.Sorted(maps.Keys(object)) {
				c.checkValue(joinPath(path, key), object[key], t.Elem())
			}
		}
	case reflect.Slice, reflect.Array:
		c.checkList(path, raw, t)
	default:
		c.checkLeaf(path, raw, t)
	}
}

func (c *checker) decodeObject(path string, raw json.RawMessage) (map[string]json.RawMessage, bool) {
	var object map[string]json.RawMessage
	if err := json.Unmarshal(raw, &object); err != nil {
		c.errorf(path, "want a mapping (key: value), found %s", describeValue(raw))
		return nil, false
	}
	return object, true
}

func (c *checker) checkList(path string, raw json.RawMessage, t reflect.Type) {
	if t.Elem().Kind() == reflect.Uint8 { // []byte is a base64 string
		c.checkLeaf(path, raw, t)
		return
	}
	var list []json.RawMessage
	if err := json.Unmarshal(raw, &list); err != nil {
		c.errorf(path, "want a list, found %s", describeValue(raw))
		return
	}
	for i, item := range list {
		c.checkValue(fmt.Sprintf("%s[%d]", path, i), item, t.Elem())
	}
}

func (c *checker) checkFields(path string, object map[string]json.RawMessage, t reflect.Type) {
	if path == "" {
		delete(object, versionKey)
	}
	known := Fields(t)
	names := slices.Sorted(maps.Keys(known))
	for _, key := range slices.Sorted(maps.Keys(object)) {
		field, ok := known[key]
		if ok {
			c.checkValue(joinPath(path, key), object[key], field.Type)
			continue
		}
		text := joinPath(path, key) + ": unknown key"
		if suggestion := Closest(key, names); suggestion != "" {
			text += fmt.Sprintf("; did you mean %q?", suggestion)
		}
		c.problems = append(c.problems, text)
		if c.hint == "" && len(names) > 0 {
			where := "at the top level"
			if path != "" {
				where = "under " + path
			}
			c.hint = fmt.Sprintf("keys allowed %s: %s", where, strings.Join(names, ", "))
		}
	}
}

func (c *checker) checkLeaf(path string, raw json.RawMessage, t reflect.Type) {
	err := json.Unmarshal(raw, reflect.New(t).Interface())
	if _, ok := errors.AsType[*json.UnmarshalTypeError](err); ok {
		c.errorf(path, "want %s, found %s", describeType(t), describeValue(raw))
	} else if err != nil {
		c.errorf(path, "%s", err)
	}
}

var (
	jsonDecoder = reflect.TypeFor[json.Unmarshaler]()
	textDecoder = reflect.TypeFor[encoding.TextUnmarshaler]()
)

// IsUnmarshaler reports whether t decodes itself from JSON or text.
func IsUnmarshaler(t reflect.Type) bool {
	p := reflect.PointerTo(t)
	return p.Implements(jsonDecoder) || p.Implements(textDecoder)
}

// Fields returns a struct's fields by JSON key, including promoted fields.
func Fields(t reflect.Type) map[string]reflect.StructField {
	out := map[string]reflect.StructField{}
	for _, f := range reflect.VisibleFields(t) {
		name, _, _ := strings.Cut(f.Tag.Get("json"), ",")
		if f.IsExported() && !f.Anonymous && name != "-" {
			out[cmp.Or(name, f.Name)] = f
		}
	}
	return out
}

func describeType(t reflect.Type) string {
	switch t.Kind() {
	case reflect.String:
		return "a string (add quotes)"
	case reflect.Bool:
		return "true or false"
	case reflect.Int, reflect.Int8, reflect.Int16, reflect.Int32, reflect.Int64:
		return "an integer in range"
	case reflect.Uint, reflect.Uint8, reflect.Uint16, reflect.Uint32, reflect.Uint64:
		return "a non-negative integer in range"
	case reflect.Float32, reflect.Float64:
		return "a number"
	}
	return "a value of type " + t.String()
}

func describeValue(raw json.RawMessage) string {
	raw = bytes.TrimSpace(raw)
	switch raw[0] {
	case '{':
		return "a mapping"
	case '[':
		return "a list"
	case '"':
		return "the string " + string(raw)
	case 't', 'f':
		return string(raw)
	}
	return "the number " + string(raw)
}

func joinPath(path, key string) string {
	if path == "" {
		return key
	}
	return path + "." + key
}
