package project

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"go.yaml.in/yaml/v3"

	"trivet/internal/config"
	"trivet/internal/errs"
	"trivet/internal/output/render"
	"trivet/internal/sys/fsutil"
)

// FileName is the name that [Find] looks for.
const FileName = "trivet.yaml"

// maxSize is the size limit of a file in bytes.
const maxSize = 64 << 10

// A File is a parsed project file.
type File struct {
	// Path is absolute.
	Path string
	// Settings holds the top-level keys other than "intercepts".
	Settings []Setting
	// Intercepts is in the order of the file.
	Intercepts []Intercept

	getenv func(string) string
}

// An Intercept is an entry under the key "intercepts".
type Intercept struct {
	Name     string
	Settings []Setting
}

// A Setting is the name of a flag and its values.
type Setting struct {
	Name string

	file       *File
	key, value *yaml.Node
}

// Errorf returns a usage error with the position of the setting.
func (s Setting) Errorf(format string, args ...any) *errs.Error {
	return s.file.errorAt(s.key, format, args...)
}

func (f *File) errorAt(n *yaml.Node, format string, args ...any) *errs.Error {
	return render.Usagef("%s:%d:%d: %s", f.Path, n.Line, n.Column, fmt.Sprintf(format, args...))
}

// Find returns the nearest project file in the absolute directory dir or above it, up to
// the root of a Git repository. It returns "" if there is none.
func Find(dir string) string {
	for {
		path := filepath.Join(dir, FileName)
		if _, err := os.Lstat(path); err == nil {
			return path
		}
		if _, err := os.Lstat(filepath.Join(dir, ".git")); err == nil || dir == filepath.Dir(dir) {
			return ""
		}
		dir = filepath.Dir(dir)
	}
}

// Load reads a project file. getenv supplies the variables in its values.
func Load(path string, getenv func(string) string) (*File, error) {
	path, err := filepath.Abs(path)
	if err != nil {
		return nil, err
	}
	root, err := readDocument(path)
	if err != nil {
		return nil, render.Usagef("%s: %w", path, err).WithHint("correct the file, or ignore it with --project none")
	}
	f := &File{Path: path, getenv: getenv}
	settings, err := f.parseMapping(root)
	if err != nil {
		return nil, err
	}
	for _, s := range settings {
		if s.Name != "intercepts" {
			f.Settings = append(f.Settings, s)
		} else if err := f.parseIntercepts(s.value); err != nil {
			return nil, err
		}
	}
	return f, nil
}

func readDocument(path string) (*yaml.Node, error) {
	// Opening a pipe would block every command in the directory.
	if info, err := os.Stat(path); err == nil && !info.Mode().IsRegular() {
		return nil, errors.New("not a regular file")
	}
	data, err := fsutil.ReadText(path, maxSize)
	if err != nil {
		return nil, errors.Unwrap(err) // the caller names the file
	}
	return config.ParseYAML(data)
}

func (f *File) parseIntercepts(n *yaml.Node) error {
	entries, err := f.parseMapping(n)
	for _, entry := range entries {
		settings, err := f.parseMapping(entry.value)
		if err != nil {
			return err
		}
		f.Intercepts = append(f.Intercepts, Intercept{entry.Name, settings})
	}
	return err
}

func (f *File) parseMapping(n *yaml.Node) (out []Setting, _ error) {
	if n.Kind != yaml.MappingNode && n.Tag != nullTag {
		return nil, f.errorAt(n, "expected KEY: VALUE pairs")
	}
	seen := map[string]bool{}
	for pair := n.Content; len(pair) >= 2; pair = pair[2:] {
		s := Setting{Name: pair[0].Value, file: f, key: pair[0], value: pair[1]}
		if s.key.Tag == "!!merge" {
			return nil, s.Errorf("merge keys are not supported").WithHint("move what the intercepts share to the top level")
		}
		if seen[s.Name] {
			return nil, s.Errorf("key %q is repeated", s.Name)
		}
		seen[s.Name], out = true, append(out, s)
	}
	return out, nil
}
