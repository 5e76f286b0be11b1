//go:build e2e

package sidecar

import (
	"bytes"
	"debug/elf"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"trivet/test/kit/needs"
)

var machines = map[string]elf.Machine{"helper-amd64.bin": elf.EM_X86_64, "helper-arm64.bin": elf.EM_AARCH64}

func TestHelpersAreUpToDate(t *testing.T) {
	needs.Programs(t, "clang-14", "llvm-strip-14", "ld.lld-14")
	dir := t.TempDir()
	if out, err := exec.Command("helper/build.sh", dir).CombinedOutput(); err != nil {
		t.Fatalf("build: %v\n%s", err, out)
	}
	for name, machine := range machines {
		built, err := os.ReadFile(filepath.Join(dir, name))
		if err != nil {
			t.Fatal(err)
		}
		if embedded, _ := helpers.ReadFile("helper/" + name); !bytes.Equal(built, embedded) {
			t.Errorf("%s differs from its source; run helper/build.sh", name)
		}
		if f, err := elf.NewFile(bytes.NewReader(built)); err != nil || f.Machine != machine {
			t.Errorf("%s is not a program for %v: %v", name, machine, err)
		}
	}
}
