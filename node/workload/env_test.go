//go:build linux

package workload

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
)

func TestOverwrittenEnvironIsReported(t *testing.T) {
	t.Parallel()
	for content, want := range map[string]error{
		"": nil, "A=1\x00B=\x00": nil, "\x00\x00\x00": errOverwritten, "master process\x00B=2\x00": errOverwritten, "    ": errOverwritten,
	} {
		path := filepath.Join(t.TempDir(), "environ")
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		if _, err := readEnviron(path); !errors.Is(err, want) {
			t.Errorf("readEnviron(%q) = %v, want %v", content, err, want)
		}
	}
}
