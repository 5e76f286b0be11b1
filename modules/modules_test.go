package modules

import (
	"bytes"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"trivet/internal/errs"
)

func TestObjectsMatchSources(t *testing.T) {
	t.Parallel()
	names := Names()
	if len(names) == 0 {
		t.Fatal("Names() is empty")
	}
	for _, name := range names {
		b, err := Bundle(name)
		if err != nil {
			t.Error(err)
		} else if b.Manifest.Name != name {
			t.Errorf("module %s is in directory %s, want the same name", b.Manifest.Name, name)
		}
	}
	for _, tool := range []string{"clang-14", "wasm-ld-14"} {
		if _, err := exec.LookPath(tool); err != nil {
			t.Skipf("%s is not installed", tool)
		}
	}
	for _, name := range names {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			if err := os.CopyFS(dir, os.DirFS(name)); err != nil {
				t.Fatal(err)
			}
			if err := Compile(t.Context(), dir); err != nil {
				t.Fatal(err)
			}
			err := fs.WalkDir(os.DirFS(dir), ".", func(path string, d fs.DirEntry, err error) error {
				if err != nil || d.IsDir() {
					return err
				}
				built, err := os.ReadFile(filepath.Join(dir, path))
				if err != nil {
					return err
				}
				if committed, err := os.ReadFile(filepath.Join(name, path)); err != nil || !bytes.Equal(built, committed) {
					t.Errorf("%s does not match its sources; run make gen (read error: %v)", path, err)
				}
				return nil
			})
			if err != nil {
				t.Error(err)
			}
		})
	}
}

func TestCompileError(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, kernelSource), []byte("#include <stdio.h>\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	if err := Compile(t.Context(), dir); errs.Reason(err) != ReasonCompile {
		t.Errorf("Compile() with a system header = %v, want MODULE_NOT_COMPILED", err)
	}
}
