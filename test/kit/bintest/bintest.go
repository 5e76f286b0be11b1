// Package bintest builds the programs that tests run as real processes. It needs only the
// go command.
package bintest

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"trivet/test/kit/fault"
	"trivet/test/kit/overlay"
	"trivet/test/kit/strict"
)

// Trivet is the import path of the trivet command.
const Trivet = "trivet/cmd/trivet"

// prebuiltEnv names the environment variable that holds the path of a prebuilt trivet.
// "make trivet-strict" builds one that has the checks of package strict.
const prebuiltEnv = "TRIVET_BIN"

// A Program is a main package and the way to build it.
type Program struct {
	// Package is an import path, and Tags a comma-separated list of build tags.
	Package, Tags string
	// Static turns cgo off, as in a release. Otherwise the program is built like the test,
	// and shares its compiled packages.
	Static bool
	// Patches change the source for this build.
	Patches []overlay.Patch
}

// built holds the builds of this test process.
var built struct {
	sync.Mutex
	dir   string            // set by Main
	paths map[string]string // by printed Program
}

// Main runs a package's tests and then removes the programs built for them. It fails if package
// strict found a bug in any process that the tests started. Packages that use [Build] must call
// it from TestMain.
func Main(m *testing.M) int {
	code, err := run(m)
	if err != nil {
		fmt.Fprintln(os.Stderr, "FAIL:", err)
		return 1
	}
	return code
}

func run(m *testing.M) (code int, err error) {
	dir, err := os.MkdirTemp("", "trivet-bin-")
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	built.dir, built.paths = dir, make(map[string]string)

	report := filepath.Join(dir, "findings")
	if err := os.Setenv(strict.ReportEnv, report); err != nil {
		return 0, err
	}
	code = m.Run()
	findings, _ := os.ReadFile(report) // created by the first finding
	if len(findings) > 0 {
		return code, errors.New(string(findings))
	}
	return code, nil
}

// Build returns the path of p's executable, building it on first use. For [Trivet] without
// tags or patches, it returns $TRIVET_BIN if that is set.
func Build(t testing.TB, p Program) string {
	t.Helper()
	exe, err := p.findOrBuild()
	if err != nil {
		t.Fatalf("build %s: %v", p.Package, err)
	}
	return exe
}

func (p Program) findOrBuild() (string, error) {
	if exe := os.Getenv(prebuiltEnv); exe != "" && p.Package == Trivet && p.Tags == "" && p.Patches == nil {
		if _, err := os.Stat(exe); err != nil {
			return "", fmt.Errorf("%s: %w", prebuiltEnv, err)
		}
		return filepath.Abs(exe)
	}
	built.Lock()
	defer built.Unlock()
	if built.dir == "" {
		return "", errors.New("TestMain must call bintest.Main")
	}
	if exe, ok := built.paths[fmt.Sprint(p)]; ok {
		return exe, nil
	}
	if err := p.statSources(); err != nil {
		return "", err
	}
	exe := filepath.Join(built.dir, fmt.Sprint(len(built.paths)), path.Base(p.Package))
	if _, err := p.runGo("build", "-ldflags=-s -w", "-o", exe); err != nil {
		return "", err
	}
	built.paths[fmt.Sprint(p)] = exe
	return exe, nil
}

// sourcesTemplate makes "go list" print what a package of this module is built from. The
// directory stands for files that are added later, and go.mod for all other modules.
const sourcesTemplate = `{{if and .Module .Module.Main}}{{.Module.GoMod}}
{{.Dir}}
{{range .GoFiles}}{{$.Dir}}/{{.}}
{{end}}{{range .SFiles}}{{$.Dir}}/{{.}}
{{end}}{{range .EmbedFiles}}{{$.Dir}}/{{.}}
{{end}}{{end}}`

// statSources makes p's sources inputs of the test. "go test" reuses a result until a file
// changes that the test process has looked at, and does not see what "go build" reads.
func (p Program) statSources() error {
	sources, err := p.runGo("list", "-deps", "-f", sourcesTemplate)
	if err != nil {
		return err
	}
	for line := range strings.Lines(sources) {
		// A file that an overlay adds is not on the disk.
		if _, err := os.Stat(strings.TrimSuffix(line, "\n")); err != nil && !errors.Is(err, os.ErrNotExist) {
			return err
		}
	}
	return nil
}

// runGo applies a go command to p and returns its standard output.
func (p Program) runGo(args ...string) (string, error) {
	patches := p.Patches
	if p.Tags == fault.Tag {
		patches = slices.Concat(fault.Hooks, patches)
	}
	if patches != nil {
		index, err := overlay.Write(context.Background(), built.dir, patches)
		if err != nil {
			return "", err
		}
		args = append(args, "-overlay", index)
	}
	cmd := exec.Command("go", append(args, "-buildvcs=false", "-tags", strict.Tag+","+p.Tags, p.Package)...)
	if p.Static {
		cmd.Env = append(os.Environ(), "CGO_ENABLED=0")
	}
	var stderr strings.Builder
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%s: %w\n%s", cmd, err, &stderr)
	}
	return string(out), nil
}
