//go:build linux

package harness

import (
	"os"
	"strings"
	"sync"
	"testing"
)

var (
	dirsMu sync.Mutex
	dirs   = map[testing.TB]string{} // guarded by dirsMu
)

// keepEnv names the environment variable that preserves the directories of passing
// tests.
const keepEnv = "TRIVET_KEEP"

// Dir returns a per-test directory for logs, credentials and data. It is kept if
// the test fails or TRIVET_KEEP=1, so put large files in t.TempDir instead.
func Dir(t testing.TB) string {
	t.Helper()
	dirsMu.Lock()
	defer dirsMu.Unlock()
	if dir, ok := dirs[t]; ok {
		return dir
	}
	name := strings.NewReplacer("/", "-", " ", "-").Replace(t.Name())
	dir, err := os.MkdirTemp("", "trivet-"+name+"-")
	if err != nil {
		t.Fatal(err)
	}
	dirs[t] = dir
	t.Cleanup(func() {
		dirsMu.Lock()
		delete(dirs, t)
		dirsMu.Unlock()
		if t.Failed() || os.Getenv(keepEnv) == "1" {
			t.Logf("logs and data kept in %s", dir)
			return
		}
		if err := os.RemoveAll(dir); err != nil {
			t.Error(err)
		}
	})
	return dir
}
