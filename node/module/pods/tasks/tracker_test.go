//go:build e2e

package tasks

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"trivet/test/kit/needs"
)

// The tests of package pods run the programs against real processes.
func TestObjectIsUpToDate(t *testing.T) {
	needs.Programs(t, "clang-14", "llvm-strip-14")
	out := filepath.Join(t.TempDir(), "tasks.bpf.o")
	if msg, err := exec.Command("bpf/build.sh", out).CombinedOutput(); err != nil {
		t.Fatalf("build: %v\n%s", err, msg)
	}
	got, err := os.ReadFile(out)
	if err != nil {
		t.Fatal(err)
	}
	if !bytes.Equal(got, object) {
		t.Error("tasks.bpf.o is out of date; run bpf/build.sh")
	}
}
