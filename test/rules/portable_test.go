package rules

import (
	"go/ast"
	"go/parser"
	"go/token"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// procPath matches a string literal that names a file in /proc.
var procPath = regexp.MustCompile("^[\"`]/proc[/\"`]")

// remotePaths lists the files in which such a path describes a node, and is never opened.
var remotePaths = []string{"internal/module/modinfer/uprobe.go"}

// A read of /proc compiles everywhere, and only Linux has the files.
func TestOnlyLinuxReadsProc(t *testing.T) {
	const template = `{{if and .Module .Module.Main}}{{range .GoFiles}}{{$.ImportPath}}/{{.}} {{end}}{{end}}`
	var files []string
	for _, system := range []string{"darwin", "windows"} {
		cmd := exec.Command("go", "list", "-deps", "-f", template, "trivet/cmd/trivet", "trivet/client/...")
		cmd.Env, cmd.Stderr = append(os.Environ(), "GOOS="+system), os.Stderr
		out, err := cmd.Output()
		if err != nil || !strings.Contains(string(out), "trivet/client/listen.go") {
			t.Fatalf("list the files for %s: %v", system, err)
		}
		files = append(files, strings.Fields(string(out))...)
	}
	slices.Sort(files)
	for _, name := range slices.Compact(files) {
		name = strings.TrimPrefix(name, "trivet/")
		if slices.Contains(remotePaths, name) {
			continue
		}
		file, err := parser.ParseFile(token.NewFileSet(), name, readFile(t, name), parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		for n := range ast.Preorder(file) {
			if lit, ok := n.(*ast.BasicLit); ok && procPath.MatchString(lit.Value) {
				t.Errorf("%s builds for macOS or Windows and has %s: move that to a file for Linux, and give the others an implementation", name, lit.Value)
			}
		}
	}
}
