//go:build e2e

package sklookup

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"trivet/test/kit/needs"
)

// The second build, from a copy, checks that the output does not depend on the
// path.
func TestObjectIsUpToDate(t *testing.T) {
	needs.Programs(t, "clang-14", "llvm-strip-14")
	for _, tool := range []string{"clang-14", "llvm-strip-14"} {
		if _, err := exec.LookPath(tool); err != nil {
			t.Skipf("the object is only reproducible with LLVM 14: %v", err)
		}
	}
	want, err := os.ReadFile("steal.bpf.o")
	if err != nil {
		t.Fatal(err)
	}
	elsewhere := t.TempDir()
	if err := os.CopyFS(elsewhere, os.DirFS("bpf")); err != nil {
		t.Fatal(err)
	}
	for _, dir := range []string{"bpf", elsewhere} {
		out := filepath.Join(t.TempDir(), "steal.bpf.o")
		if msg, err := exec.Command(filepath.Join(dir, "build.sh"), out).CombinedOutput(); err != nil {
			t.Fatalf("build in %s: %v\n%s", dir, err, msg)
		}
		got, err := os.ReadFile(out)
		if err != nil {
			t.Fatal(err)
		}
		if !bytes.Equal(got, want) {
			t.Errorf("steal.bpf.o differs from the build in %s; run bpf/build.sh", dir)
		}
	}
}
