//go:build e2e

package doctest_test

import (
	"testing"

	"trivet/test/doctest"
	"trivet/test/kit/harness"
)

func TestSessionGuides(t *testing.T) {
	harness.Require(t, harness.Tool{Command: "jq", Package: "jq"}, harness.Tool{Command: "python3", Package: "python3"})
	t.Parallel()
	for _, page := range []string{"run.md", "share.md", "scripts.md"} {
		t.Run(page, func(t *testing.T) {
			t.Parallel()
			s := newReader(t)
			runPage(t, s, doctest.Load(t, "testdata/shop.md"))
			// A page that fails may leave a detached session.
			defer s.Run(t, doctest.Block{Steps: []doctest.Step{{Command: "trivet stop --all"}}})
			runPage(t, s, doctest.Load(t, root+"docs/guides/"+page))
		})
	}
}
