package ui

import (
	"strings"
	"testing"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
)

func TestParsePage(t *testing.T) {
	sections := newSections(new(cli.App))
	for _, page := range append([]string{"nodes?q=gpu", "workloads/shop/api", "workloads/shop/api/pods"}, mainPages...) {
		if got, err := parsePage(sections, []string{page}); got != page || err != nil {
			t.Errorf("parsePage(%q) = %q, %v", page, got, err)
		}
	}
	for _, page := range []string{"access", "checkout", "workloads/shop", "requests/har", "http://example.com/nodes", "%"} {
		if _, err := parsePage(sections, []string{page}); err == nil || !strings.Contains(errs.From(err).Hint, "workloads, requests") {
			t.Errorf("parsePage(%q) = %v, want an error that names the pages", page, err)
		}
	}
}
