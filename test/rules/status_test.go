package rules

import (
	"os"
	"regexp"
	"testing"
)

// maxLimitations keeps the page short enough to read before adopting trivet.
const maxLimitations = 12

var listItem = regexp.MustCompile(`(?m)^\s*(\d+\.|[*-]) `)

func TestKnownLimitationsAreFew(t *testing.T) {
	page, err := os.ReadFile("../../docs/STATUS.md")
	if err != nil {
		t.Fatal(err)
	}
	if n := len(listItem.FindAll(page, -1)); n == 0 || n > maxLimitations {
		t.Errorf("docs/STATUS.md has %d entries, want 1 to %d; move the least important to their guides", n, maxLimitations)
	}
}
