//go:build e2e

package wasm

import (
	_ "embed"
	"os"
	"os/exec"
	"slices"
	"testing"

	"trivet/test/kit/needs"
)

func TestBinariesMatchSources(t *testing.T) {
	t.Parallel()
	needs.Programs(t, "clang-14", "wasm-ld-14")
	dir := t.TempDir()
	if out, err := exec.Command("sh", "testdata/build.sh", dir).CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	for name, want := range map[string][]byte{"rows": rowsProgram, "text": textProgram} {
		if got, err := os.ReadFile(dir + "/" + name + ".wasm"); err != nil || !slices.Equal(got, want) {
			t.Errorf("%s.wasm does not match %s.c; run testdata/build.sh (read error: %v)", name, name, err)
		}
	}
}
