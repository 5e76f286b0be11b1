package config

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"google.golang.org/grpc/codes"
	"sigs.k8s.io/yaml"

	"trivet/internal/errs"
	"trivet/internal/format"
	"trivet/internal/sys/fsutil"
)

// Every file may have the top-level key versionKey. One without it has version 1.
const versionKey, fileVersion = "formatVersion", 1

// Defaulter is implemented by configuration types that have default values.
type Defaulter interface {
	// SetDefaults sets the values that apply when a key is omitted.
	SetDefaults()
}

func newWithDefaults[T any]() *T {
	v := new(T)
	if d, ok := any(v).(Defaulter); ok {
		d.SetDefaults()
	}
	return v
}

// Load reads the YAML file at path into a new T, starting from T's defaults. The
// error is an *errs.Error that names the file and each invalid key.
func Load[T any](path string) (*T, error) {
	data, err := readFile(path)
	if err != nil {
		return nil, err
	}
	return Parse[T](path, data)
}

// Parse is like [Load] for a document in memory. The name appears in errors.
func Parse[T any](name string, data []byte) (*T, error) {
	out := newWithDefaults[T]()
	if err := checkSingleDocument(name, data); err != nil {
		return nil, err
	}
	doc, err := yaml.YAMLToJSONStrict(data)
	if err != nil {
		return nil, errs.Errorf(codes.InvalidArgument, "%s: %s", name, yamlCause(err)).
			WithHint("the file must be one YAML document; check indentation and quotes near that line")
	}
	if string(doc) == "null" { // empty or only comments
		return out, nil
	}
	// This comes first, because a newer file's keys would be reported as mistakes.
	var top map[string]json.RawMessage
	_ = json.Unmarshal(doc, &top) // checkDocument reports anything but a mapping
	if err := format.CheckText(name, string(top[versionKey]), fileVersion); err != nil {
		return nil, err
	}
	if err := checkDocument(name, doc, out); err != nil {
		return nil, err
	}
	if err := json.Unmarshal(doc, out); err != nil {
		return nil, errs.Errorf(codes.InvalidArgument, "%s: %w", name, err)
	}
	return out, nil
}

// Save atomically writes v as YAML to path, creating parent directories as needed.
func Save(path string, v any, perm fs.FileMode) error {
	data, err := yaml.Marshal(v)
	if err != nil {
		return fmt.Errorf("encode %s: %w", path, err)
	}
	dir := filepath.Dir(path)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return fmt.Errorf("create directory for %s: %w", path, err)
	}
	return fsutil.WriteFile(path, data, perm)
}

func readFile(path string) ([]byte, error) {
	data, err := fsutil.ReadText(path, fsutil.MaxTextBytes)
	_, isTooLarge := errors.AsType[*fsutil.TooLargeError](err)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, errs.Errorf(codes.NotFound, "%s does not exist: %w", path, fs.ErrNotExist)
	case isTooLarge:
		return nil, errs.Errorf(codes.InvalidArgument, "%w", err)
	case err != nil:
		return nil, errs.Errorf(codes.FailedPrecondition, "read configuration: %w", err)
	}
	return data, nil
}

// checkSingleDocument rejects additional documents, which the YAML library would
// silently ignore.
func checkSingleDocument(name string, data []byte) error {
	content := false
	for n, line := range strings.Split(string(data), "\n") {
		marker := line == "---" || strings.HasPrefix(line, "--- ") || strings.HasPrefix(line, "---\r")
		if marker && content {
			return errs.Errorf(codes.InvalidArgument,
				"%s: line %d: multiple YAML documents are not supported", name, n+1)
		}
		text := strings.TrimSpace(line)
		// Comments and directives such as %YAML may precede the first document's marker.
		if text != "" && !marker && text[0] != '#' && text[0] != '%' {
			content = true
		}
	}
	return nil
}

// yamlCause formats a YAML error on one line, without the library's prefixes.
func yamlCause(err error) string {
	text := err.Error()
	for _, prefix := range []string{"yaml: unmarshal errors:", "yaml: "} {
		text = strings.TrimPrefix(text, prefix)
	}
	return strings.Join(strings.Fields(text), " ")
}
