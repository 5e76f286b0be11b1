package modbuild

import (
	"bytes"
	"embed"
	"os"
	"path/filepath"
	"strings"
	"text/template"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
)

//go:embed templates
var templates embed.FS

// Init creates a working module in dir, whose last element is the module's name, and
// returns the names of its files. wasm adds a guest in C. Init overwrites nothing.
func Init(dir string, wasm bool) ([]string, error) {
	abs, err := filepath.Abs(dir)
	if err != nil {
		return nil, err
	}
	name := filepath.Base(abs)
	if !modbundle.IsModuleName(name) {
		return nil, errs.Errorf(codes.InvalidArgument, "invalid module name %q", name).
			WithHint("use up to 63 lowercase letters, digits and single dashes, as in slow-reads")
	}
	files := []string{modbundle.ManifestFile, mainSource, "event.h", "trivet.h"}
	if wasm {
		files = append(files, cGuest, "trivet_guest.h")
	}
	for _, file := range files {
		if _, err := os.Lstat(filepath.Join(dir, file)); err == nil {
			return nil, errs.Errorf(codes.AlreadyExists, "%s already exists", filepath.Join(dir, file)).WithHint("choose another name")
		}
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return nil, err
	}
	for _, file := range files {
		content, err := renderFile(file, name, wasm)
		if err != nil {
			return nil, err
		}
		if err := os.WriteFile(filepath.Join(dir, file), content, 0o644); err != nil {
			return nil, err
		}
	}
	return files, nil
}

func renderFile(file, name string, wasm bool) ([]byte, error) {
	if strings.HasPrefix(file, "trivet") && strings.HasSuffix(file, ".h") {
		return headers.ReadFile("include/" + file)
	}
	t, err := template.ParseFS(templates, "templates/"+file+".tmpl")
	if err != nil {
		return nil, err
	}
	var out bytes.Buffer
	err = t.Execute(&out, map[string]any{"Name": name, "Guest": wasm})
	return out.Bytes(), err
}
