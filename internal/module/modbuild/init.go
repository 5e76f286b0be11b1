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
// returns the names of its files. guest is "c" or empty. Init overwrites nothing.
func Init(dir, guest string) ([]string, error) {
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
	switch guest {
	case "":
	case "c":
		files = append(files, cGuest, "trivet_guest.h")
	default:
		return nil, errs.Errorf(codes.InvalidArgument, "no template for guest language %q", guest).
			WithHint("use c; docs/guides/modules/writing.md shows guests in Go and Rust")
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
		content, err := renderFile(file, name, guest)
		if err != nil {
			return nil, err
		}
		if err := os.WriteFile(filepath.Join(dir, file), content, 0o644); err != nil {
			return nil, err
		}
	}
	return files, nil
}

func renderFile(file, name, guest string) ([]byte, error) {
	if strings.HasPrefix(file, "trivet") && strings.HasSuffix(file, ".h") {
		return headers.ReadFile("include/" + file)
	}
	t, err := template.ParseFS(templates, "templates/"+file+".tmpl")
	if err != nil {
		return nil, err
	}
	var out bytes.Buffer
	err = t.Execute(&out, map[string]string{"Name": name, "Guest": guest})
	return out.Bytes(), err
}
