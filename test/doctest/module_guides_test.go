//go:build e2e

package doctest_test

import (
	"testing"

	"trivet/test/doctest"
)

// TestModuleGuides runs the guides about modules and nodes, which assume a running cluster.
func TestModuleGuides(t *testing.T) {
	t.Parallel()
	reader := newReader(t)
	runPage(t, reader, doctest.Load(t, "testdata/cluster.md"))
	for _, guide := range []string{"sql", "modules", "export", "writing-modules", "nodes"} {
		runPage(t, reader, doctest.Load(t, root+"docs/guides/"+guide+".md"))
	}
}
