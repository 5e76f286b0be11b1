// Package modules embeds trivet's built-in modules. Run
// "make gen" to rebuild the embedded objects.
package modules

import (
	"bytes"
	"embed"
	"fmt"
	"io/fs"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/internal/config"
	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/internal/module/modinfer"
)

//go:embed */module.yaml */*.o */*.wasm
var files embed.FS

// Names returns the sorted names of the built-in modules.
func Names() []string {
	entries, _ := files.ReadDir(".") // the embedded root always exists
	var out []string
	for _, e := range entries {
		out = append(out, e.Name())
	}
	return out
}

// List returns the manifests of the built-in modules as they are written, sorted by name. They lack
// what [Bundle] infers from the programs, which takes a hundred times longer.
func List() (all []*modbundle.Manifest, _ error) {
	for _, name := range Names() {
		source, _ := files.ReadFile(name + "/" + modbundle.ManifestFile) // each has one
		m, err := config.Parse[modbundle.Manifest](name, source)
		if err != nil {
			return nil, err
		}
		all = append(all, m)
	}
	return all, nil
}

// HasObject reports whether object is the unchanged eBPF object of a built-in module.
func HasObject(object []byte) bool {
	paths, _ := fs.Glob(files, "*/*.o") // the pattern is valid
	return slices.ContainsFunc(paths, func(path string) bool {
		own, _ := files.ReadFile(path)
		return bytes.Equal(own, object)
	})
}

// Bundle returns the built-in module with the given name.
func Bundle(name string) (*modbundle.Bundle, error) {
	if !slices.Contains(Names(), name) {
		return nil, errs.New(codes.NotFound, "MODULE_NOT_FOUND",
			"%q is not a built-in module (%s)", name, strings.Join(Names(), ", "))
	}
	dir, err := fs.Sub(files, name)
	if err != nil {
		return nil, err
	}
	b, err := modbundle.ReadFiles(dir)
	if err == nil {
		b, err = modinfer.Resolve(b, modinfer.Options{Name: name})
	}
	if err != nil {
		return nil, fmt.Errorf("module %s: %w", name, err)
	}
	return b, nil
}
