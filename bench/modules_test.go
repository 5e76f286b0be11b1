//go:build e2e

package bench

import (
	"testing"

	"trivet/test/kit/harness"
)

// The benchmarks drive the command line, so a change to it can break them. The test
// causes no events, which the modules of other tests would see.
func TestFloodModuleDeploys(t *testing.T) {
	harness.Require(t, harness.Tool{Command: "clang", Package: "clang"})
	f := &floodRun{program: harness.Binary(t), dir: t.TempDir()}
	t.Cleanup(func() {
		if err := f.stop(); err != nil {
			t.Error(err)
		}
	})
	if _, _, err := f.deploy(t.Context()); err != nil {
		t.Fatal(err)
	}
	if _, err := f.countStoredRows(t.Context()); err != nil {
		t.Error(err)
	}
}
