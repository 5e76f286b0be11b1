package config

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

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
	root, err := ParseYAML(data)
	if err != nil {
		return nil, errs.Errorf(codes.InvalidArgument, "%s: %w", name, err).
			WithHint("the file must be one YAML document; check indentation and quotes near that line")
	}
	// This comes first, because a newer file's keys would be reported as mistakes.
	var top struct {
		Version string `yaml:"formatVersion"`
	}
	_ = root.Decode(&top) // decodeDocument reports the problem
	if err := format.CheckText(name, top.Version, fileVersion); err != nil {
		return nil, err
	}
	out := newWithDefaults[T]()
	if err := decodeDocument(name, root, out); err != nil {
		return nil, err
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
