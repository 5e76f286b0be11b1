// Command licenses writes the files that must accompany a trivet binary into a directory:
// LICENSE, THIRD_PARTY_NOTICES and sbom.cdx.json, a software bill of materials in CycloneDX format.
// It fails if a Go module has no license file. Run it in the root of the repository.
//
// Usage:
//
//	licenses [-version VERSION] DIR GOOS...
//
// The files cover the code that is linked on any of the named systems. They contain no time, so
// that releases are reproducible.
package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"log"
	"maps"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
)

const preface = `trivet is licensed under Apache-2.0. The eBPF programs that it embeds, and their headers, are
licensed under GPL-2.0. Their source code is in the source archive of this release. The headers
for modules, trivet.h, trivet_guest.h and trivet/*.h, may be used under either license.

The eBPF programs of go.opentelemetry.io/ebpf-profiler are licensed under GPL-2.0 too, and the
rest of that module under Apache-2.0. Their source code is in its directory support/ebpf, whose
section below has the text of the GPL-2.0.

trivet includes the following software. "go mod download MODULE@VERSION" fetches the
source code of a Go module.
`

var licenseName = regexp.MustCompile(`(?i)^((un)?licen[cs]e|copying|notice|patents)`)

// origins has the source of each library that is copied into this repository, by the name of its directory.
var origins = map[string]struct{ registry, name, version string }{
	"dagre": {"npm", "@dagrejs/dagre", "3.1.5"}, "idiomorph": {"npm", "idiomorph", "0.8.0"}, "uplot": {"npm", "uplot", "1.6.32"},
	"tessdata": {"github", "tesseract-ocr/tessdata_fast", "4.1.0"},
}

// A component is other people's code in the binary.
type component struct {
	registry      string // the type in its package URL
	name, version string
	dir           string
	files         []string // the license files, relative to dir
}

// A listedPackage has the fields of "go list -json" that the command needs.
type listedPackage struct {
	Dir    string
	Module *struct { // nil in the standard library
		Path, Version, Dir string
		Main               bool
	}
}

func main() {
	log.SetFlags(0)
	version := flag.String("version", "", "version of trivet in the bill of materials")
	flag.Parse()
	if flag.NArg() < 2 {
		log.Fatal("usage: licenses [-version VERSION] DIR GOOS...")
	}
	if err := run(flag.Arg(0), *version, flag.Args()[1:]); err != nil {
		log.Fatal(err)
	}
}

func run(dir, version string, systems []string) error {
	packages, err := listPackages(systems)
	if err != nil {
		return err
	}
	components, err := findComponents(packages)
	if err != nil {
		return err
	}
	license, licenseErr := os.ReadFile("LICENSE")
	notices, noticesErr := formatNotices(components)
	sbom, sbomErr := formatSBOM(version, components)
	if err := errors.Join(licenseErr, noticesErr, sbomErr, os.MkdirAll(dir, 0o755)); err != nil {
		return err
	}
	write := func(name string, data []byte) error { return os.WriteFile(filepath.Join(dir, name), data, 0o644) }
	return errors.Join(write("LICENSE", license), write("THIRD_PARTY_NOTICES", notices), write("sbom.cdx.json", sbom))
}

// listPackages returns the packages of the binary, once for each system that links them.
func listPackages(systems []string) (packages []listedPackage, _ error) {
	for _, goos := range systems {
		cmd := exec.Command("go", "list", "-deps", "-json=Dir,Module", "./cmd/trivet")
		cmd.Env, cmd.Stderr = append(os.Environ(), "GOOS="+goos, "GOARCH=amd64", "CGO_ENABLED=0"), os.Stderr
		out, err := cmd.Output()
		if err != nil {
			return nil, fmt.Errorf("list the packages for %s: %w", goos, err)
		}
		for decoder := json.NewDecoder(bytes.NewReader(out)); decoder.More(); {
			var p listedPackage
			if err := decoder.Decode(&p); err != nil {
				return nil, fmt.Errorf("list the packages for %s: %w", goos, err)
			}
			packages = append(packages, p)
		}
	}
	return packages, nil
}

// findComponents returns the components of packages, sorted by name.
func findComponents(packages []listedPackage) ([]component, error) {
	byName := make(map[string]component)
	for _, p := range packages {
		if p.Module == nil || byName[p.Module.Path].name != "" {
			continue
		}
		find := findModule
		if p.Module.Main {
			find = findCopies
		}
		found, err := find(p)
		if err != nil {
			return nil, err
		}
		for _, c := range found {
			byName[c.name] = c
		}
	}
	// Distributions move Go's license out of GOROOT. The golang.org/x modules have the same one.
	byName["stdlib"] = component{"golang", "stdlib", runtime.Version(), byName["golang.org/x/sys"].dir, []string{"LICENSE"}}
	return slices.SortedFunc(maps.Values(byName), func(a, b component) int { return strings.Compare(a.name, b.name) }), nil
}

// findModule returns the module that provides p.
func findModule(p listedPackage) ([]component, error) {
	files, err := findLicenses(p.Module.Dir)
	if err == nil && len(files) == 0 {
		err = fmt.Errorf("%s@%s has no license file", p.Module.Path, p.Module.Version)
	}
	return []component{{"golang", p.Module.Path, p.Module.Version, p.Module.Dir, files}}, err
}

// findCopies returns the code that is copied to a directory below p, with its license beside it.
func findCopies(p listedPackage) (copies []component, _ error) {
	files, err := findLicenses(p.Dir)
	for _, file := range files {
		dir, name := filepath.Split(filepath.Join(p.Dir, file))
		source, ok := origins[filepath.Base(dir)]
		if !ok {
			return nil, fmt.Errorf("the library in %s is missing from origins", dir)
		}
		copies = append(copies, component{source.registry, source.name, source.version, dir, []string{name}})
	}
	return copies, err
}

// findLicenses returns the license files below dir, relative to it.
func findLicenses(dir string) (files []string, _ error) {
	err := fs.WalkDir(os.DirFS(dir), ".", func(path string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && entry.Name() == "testdata":
			return fs.SkipDir
		case entry.Type().IsRegular() && licenseName.MatchString(entry.Name()) && !strings.HasSuffix(path, ".go"):
			files = append(files, path)
		}
		return nil
	})
	return files, err
}

func formatNotices(components []component) ([]byte, error) {
	out := []byte(preface)
	for _, c := range components {
		for _, file := range c.files {
			text, err := os.ReadFile(filepath.Join(c.dir, file))
			if err != nil {
				return nil, err
			}
			out = fmt.Appendf(out, "\n======== %s@%s: %s ========\n\n%s", c.name, c.version, file, text)
		}
	}
	return out, nil
}

func formatSBOM(version string, components []component) ([]byte, error) {
	type entry struct {
		Type    string `json:"type"`
		Name    string `json:"name"`
		Version string `json:"version,omitempty"`
		// PURL is the package URL, by which scanners look up vulnerabilities.
		PURL     string              `json:"purl,omitempty"`
		Licenses []map[string]string `json:"licenses,omitempty"`
	}
	var libraries []entry
	for _, c := range components {
		name, version := strings.ReplaceAll(c.name, "@", "%40"), url.QueryEscape(strings.TrimPrefix(c.version, "go"))
		purl := fmt.Sprintf("pkg:%s/%s@%s", c.registry, name, version)
		libraries = append(libraries, entry{Type: "library", Name: c.name, Version: c.version, PURL: purl})
	}
	licenses := []map[string]string{{"expression": "Apache-2.0 AND GPL-2.0-only"}}
	return json.MarshalIndent(map[string]any{
		"bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1, "components": libraries,
		"metadata": map[string]any{"component": entry{Type: "application", Name: "trivet", Version: version, Licenses: licenses}},
	}, "", "  ")
}
