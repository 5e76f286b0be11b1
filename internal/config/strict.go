package config

import (
	"cmp"
	"encoding"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// decodeDocument stores root in v, whose type says what each scalar means. The types have JSON
// tags, but encoding/json on its own would ignore the case of keys and stop at the first error.
func decodeDocument(file string, root *yaml.Node, v any) error {
	var c checker
	value := c.checkValue("", root, reflect.TypeOf(v).Elem())
	if len(c.problems) > 0 {
		return errs.Errorf(codes.InvalidArgument, "%s: %s", file, strings.Join(c.problems, "; ")).WithHint("%s", c.hint)
	}
	return convert(value, v)
}

// convert stores a JSON value in v.
func convert(value, v any) error {
	doc, err := json.Marshal(value)
	if err != nil {
		return err
	}
	return json.Unmarshal(doc, v)
}

// A checker converts nodes to JSON values, and collects the problems.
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

func (c *checker) checkValue(path string, n *yaml.Node, t reflect.Type) any {
	for t.Kind() == reflect.Pointer && !IsUnmarshaler(t) {
		t = t.Elem()
	}
	switch {
	case n.Tag == nullTag: // a key without a value keeps the default
		return nil
	case IsUnmarshaler(t):
		return c.checkLeaf(path, n, t)
	case t.Kind() == reflect.Struct:
		return c.checkFields(path, c.decodeObject(path, n), t)
	case t.Kind() == reflect.Map:
		object, out := c.decodeObject(path, n), map[string]any{}
		for _, key := range slices.Sorted(maps.Keys(object)) {
			out[key] = c.checkValue(joinPath(path, key), new(object[key]), t.Elem())
		}
		return out
	case t.Kind() == reflect.Slice && t.Elem().Kind() != reflect.Uint8: // []byte is a base64 string
		return c.checkList(path, n, t.Elem())
	}
	return c.checkLeaf(path, n, t)
}

func (c *checker) decodeObject(path string, n *yaml.Node) (object map[string]yaml.Node) {
	if n.Kind != yaml.MappingNode {
		c.errorf(path, "want a mapping (key: value), found %s", describeValue(n))
	} else if err := n.Decode(&object); err != nil {
		c.errorf(path, "%s", yamlCause(err))
	}
	return object
}

func (c *checker) checkList(path string, n *yaml.Node, elem reflect.Type) []any {
	if n.Kind != yaml.SequenceNode {
		c.errorf(path, "want a list, found %s", describeValue(n))
		return nil
	}
	out := make([]any, len(n.Content))
	for i, item := range n.Content {
		out[i] = c.checkValue(fmt.Sprintf("%s[%d]", path, i), item, elem)
	}
	return out
}

func (c *checker) checkFields(path string, object map[string]yaml.Node, t reflect.Type) map[string]any {
	if path == "" {
		delete(object, versionKey)
	}
	known, out := Fields(t), map[string]any{}
	names := slices.Sorted(maps.Keys(known))
	for _, key := range slices.Sorted(maps.Keys(object)) {
		field, ok := known[key]
		if ok {
			out[key] = c.checkValue(joinPath(path, key), new(object[key]), field.Type)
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
	return out
}

func (c *checker) checkLeaf(path string, n *yaml.Node, t reflect.Type) (value any) {
	var on bool
	switch {
	case t.Kind() == reflect.Bool && n.Decode(&on) == nil: // also yes and off
		value = on
	case n.Kind == yaml.ScalarNode && (t.Kind() == reflect.String || IsUnmarshaler(t)):
		value = n.Value // as written, even if it looks like a number
	case n.Kind == yaml.SequenceNode && IsUnmarshaler(t):
		value = c.checkList(path, n, reflect.TypeFor[string]())
	default:
		_ = n.Decode(&value) // what is left of it has the wrong type
	}
	err := convert(value, reflect.New(t).Interface())
	if _, ok := errors.AsType[*json.UnmarshalTypeError](err); ok || value == nil {
		c.errorf(path, "want %s, found %s", describeType(t), describeValue(n))
	} else if err != nil {
		c.errorf(path, "%s", err)
	}
	return value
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
		return "a string"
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

func describeValue(n *yaml.Node) string {
	switch {
	case n.Kind == yaml.MappingNode:
		return "a mapping"
	case n.Kind == yaml.SequenceNode:
		return "a list"
	case n.Tag == "!!int" || n.Tag == "!!float":
		return "the number " + n.Value
	case n.Tag == stringTag:
		return fmt.Sprintf("the string %.100q", n.Value)
	}
	return n.Value
}

func joinPath(path, key string) string {
	if path == "" {
		return key
	}
	return path + "." + key
}
