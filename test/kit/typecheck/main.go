// Command typecheck reports the compile errors of the module's packages and their tests on
// other platforms. It takes seconds where "go vet" first compiles every dependency for minutes.
//
// Usage:
//
//	typecheck GOOS/GOARCH...
package main

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// A listedPackage has the fields of "go list -json" that the type checker needs.
type listedPackage struct {
	ImportPath string // a test variant has a suffix, as in "a [a.test]"
	Dir        string
	GoFiles    []string
	ImportMap  map[string]string
	Error      *struct{ Err string }
}

func main() {
	log.SetFlags(0)
	for _, platform := range os.Args[1:] {
		goos, goarch, _ := strings.Cut(platform, "/")
		if err := checkPlatform(goos, goarch); err != nil {
			log.Fatalf("%s:\n%v", platform, err)
		}
	}
}

func checkPlatform(goos, goarch string) error {
	list := exec.Command("go", "list", "-e", "-deps", "-test", "-json=ImportPath,Dir,GoFiles,ImportMap,Error", "./...")
	list.Env = append(os.Environ(), "GOOS="+goos, "GOARCH="+goarch, "CGO_ENABLED=0")
	list.Stderr = os.Stderr
	out, err := list.Output()
	if err != nil {
		return fmt.Errorf("list packages: %w", err)
	}
	c := &checker{
		fset:    token.NewFileSet(),
		sizes:   types.SizesFor("gc", goarch),
		checked: map[string]*types.Package{"unsafe": types.Unsafe},
	}
	// Each package comes after its dependencies.
	for decoder := json.NewDecoder(bytes.NewReader(out)); decoder.More(); {
		var p listedPackage
		if err := decoder.Decode(&p); err != nil {
			return fmt.Errorf("list packages: %w", err)
		}
		hasSource := p.ImportPath != "unsafe" && !strings.HasSuffix(p.ImportPath, ".test")
		if hasSource {
			c.checkPackage(p)
		}
	}
	return errors.Join(c.errs...)
}

type checker struct {
	fset    *token.FileSet
	sizes   types.Sizes
	checked map[string]*types.Package // by ImportPath
	errs    []error
}

func (c *checker) checkPackage(p listedPackage) {
	if p.Error != nil {
		c.errs = append(c.errs, errors.New(p.Error.Err))
		return
	}
	var files []*ast.File
	for _, name := range p.GoFiles {
		file, err := parser.ParseFile(c.fset, filepath.Join(p.Dir, name), nil, parser.SkipObjectResolution)
		if err != nil {
			c.errs = append(c.errs, err)
			return
		}
		files = append(files, file)
	}
	config := types.Config{
		Sizes: c.sizes,
		Error: func(err error) { c.errs = append(c.errs, err) },
		Importer: importerFunc(func(path string) (*types.Package, error) {
			if imported := c.checked[cmp.Or(p.ImportMap[path], path)]; imported != nil {
				return imported, nil
			}
			return nil, errors.New("it does not build")
		}),
	}
	path, _, _ := strings.Cut(p.ImportPath, " ")
	c.checked[p.ImportPath], _ = config.Check(path, c.fset, files, nil) // config.Error has the errors
}

type importerFunc func(path string) (*types.Package, error)

func (f importerFunc) Import(path string) (*types.Package, error) { return f(path) }
