//go:build e2e

package ftrace

import (
	"path/filepath"
	"testing"

	"trivet/test/kit/errtest"
	"trivet/test/kit/needs"
)

// newKernelTracer returns a Tracer for the real kernel, or skips the test.
func newKernelTracer(t *testing.T) *Tracer {
	t.Helper()
	needs.Machine(t)
	tr, err := New(Config{Record: filepath.Join(t.TempDir(), "trace.json")})
	if errtest.Is(err, "UNAVAILABLE: tracefs") {
		t.Skipf("SKIP reason: this process may not trace: %v", err)
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if left := listInstances(t, tr); len(left) > 0 {
			t.Errorf("leaked instances: %v", left)
		}
	})
	return tr
}

// listInstances returns trivet's current tracefs instances.
func listInstances(t *testing.T, tr *Tracer) []string {
	t.Helper()
	dirs, err := filepath.Glob(filepath.Join(tr.root, "instances", instancePrefix+"*"))
	if err != nil {
		t.Fatal(err)
	}
	return dirs
}
