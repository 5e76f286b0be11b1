//go:build e2e

package sourceip

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"trivet/test/kit/needs"
)

func TestObjectIsUpToDate(t *testing.T) {
	needs.Programs(t, "clang-14", "llvm-strip-14")
	for _, tool := range []string{"clang-14", "llvm-strip-14"} {
		if _, err := exec.LookPath(tool); err != nil {
			t.Skipf("the object is only reproducible with LLVM 14: %v", err)
		}
	}
	out := filepath.Join(t.TempDir(), "sourceip.bpf.o")
	if msg, err := exec.Command("bpf/build.sh", out).CombinedOutput(); err != nil {
		t.Fatalf("build: %v\n%s", err, msg)
	}
	got, err := os.ReadFile(out)
	if err != nil {
		t.Fatal(err)
	}
	if !bytes.Equal(got, object) {
		t.Error("sourceip.bpf.o is out of date; run bpf/build.sh")
	}
}
