//go:build e2e

package rules

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"trivet/test/kit/needs"
)

// A package that embeds NAME.bpf.o has its sources and a build script in the directory bpf.
func TestObjectsAreUpToDate(t *testing.T) {
	needs.Programs(t, "clang-14", "llvm-strip-14")
	var objects []string
	for path, p := range listPackages(t) {
		if area(path) == "node" {
			found, _ := filepath.Glob(filepath.Join(p.Dir, "*.bpf.o"))
			objects = append(objects, found...)
		}
	}
	if len(objects) == 0 {
		t.Fatal("found no objects")
	}
	for _, object := range objects {
		t.Run(filepath.Base(object), func(t *testing.T) {
			script := filepath.Join(filepath.Dir(object), "bpf", "build.sh")
			rebuilt := filepath.Join(t.TempDir(), "rebuilt.o")
			if out, err := exec.Command(script, rebuilt).CombinedOutput(); err != nil {
				t.Fatalf("build: %v\n%s", err, out)
			}
			got, err := os.ReadFile(object)
			if err != nil {
				t.Fatal(err)
			}
			want, err := os.ReadFile(rebuilt)
			if err != nil {
				t.Fatal(err)
			}
			if !bytes.Equal(got, want) {
				t.Errorf(`%s is out of date; run "make gen"`, object)
			}
		})
	}
}
