package rules

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// maxFile limits committed files, in bytes. It admits generated code but not
// binaries.
const maxFile = 1 << 20

func TestNoLargeFiles(t *testing.T) {
	root := filepath.Join("..", "..")
	out, err := exec.Command("git", "-C", root, "ls-files", "-z").Output()
	if err != nil {
		t.Skipf("not a git checkout: %v", err)
	}
	files := strings.Split(strings.Trim(string(out), "\x00"), "\x00")
	if len(files) < 100 {
		t.Fatalf("git lists only %d files", len(files))
	}
	for _, f := range files {
		if st, err := os.Lstat(filepath.Join(root, f)); err == nil && st.Size() > maxFile {
			t.Errorf("%s has %d bytes, want at most %d", f, st.Size(), maxFile)
		}
	}
}
