//go:build e2e

package doctest

import (
	"strings"
	"testing"
)

func TestMatchOutput(t *testing.T) {
	const output = "NAME    PODS\nsample  1\nGET /a 200 950µs\n"
	for shown, want := range map[string]bool{
		"NAME PODS\nsample 1":         true,
		"NAME PODS\nGET /a 200 1.2ms": true,
		"GET ... 200 ...":             true,
		"sample 2":                    false,
		"sample":                      false,
		"s.mple 1":                    false,
		"sample 1\nNAME PODS":         false,
		"sample 1\nsample 1":          false,
		"GET /a 500 950µs":            false,
	} {
		if err := matchOutput(output, strings.Split(shown, "\n")); (err == nil) != want {
			t.Errorf("matchOutput(%q) = %v, want a match: %v", shown, err, want)
		}
	}
}

func TestUnaccountedBlocksAreRejected(t *testing.T) {
	for _, page := range []string{
		"```sh\nls\n```",
		"<!-- test: skip -->\n```sh\nls\n```",
		"<!-- test: typo -->\n```console\n$ ls\n```",
		"1. List:\n   ```console\n   $ ls\n   ```",
		"```console\n$ ls",
	} {
		if _, err := parsePage("page.md", page); err == nil {
			t.Errorf("parsePage(%q) succeeded, want an error", page)
		}
	}
}
