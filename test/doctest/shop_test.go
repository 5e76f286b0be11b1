//go:build e2e

package doctest_test

import (
	"testing"

	"trivet/test/doctest"
)

// TestGuidesWithShop runs the guides whose examples assume the developer tutorial's cluster.
func TestGuidesWithShop(t *testing.T) {
	t.Parallel()
	for _, page := range []string{"how-it-works.md", "guides/find.md", "guides/replay.md", "guides/troubleshooting.md"} {
		t.Run(page, func(t *testing.T) {
			t.Parallel()
			s := newReader(t)
			// The first two blocks start the cluster and select it.
			runPage(t, s, doctest.Load(t, root+"docs/tutorials/developer.md")[:2])
			runPage(t, s, doctest.Load(t, root+"docs/"+page))
		})
	}
}
