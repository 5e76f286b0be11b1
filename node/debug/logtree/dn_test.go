package logtree

import (
	"slices"
	"strings"
	"testing"
	"unicode/utf8"

	_ "trivet/test/kit/strict"
)

func TestParseDN(t *testing.T) {
	t.Parallel()
	for text, ok := range map[string]bool{
		"": true, "root": true, "root.traffic.agents": true, "a b.ü": true,
		".": false, "root.": false, ".root": false, "a..b": false,
	} {
		if _, err := ParseDN(text); (err == nil) != ok {
			t.Errorf("ParseDN(%q): unexpected result %v", text, err)
		}
	}
}

func TestInSubtree(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		dn, root string
		want     bool
	}{
		{"a", "", true},
		{"", "", true},
		{"a.b", "a", true},
		{"a", "a", true},
		{"ab", "a", false},
		{"a", "a.b", false},
		{"b.a", "a", false},
	} {
		if got := inSubtree(tt.dn, tt.root); got != tt.want {
			t.Errorf("inSubtree(%q, %q) = %v", tt.dn, tt.root, got)
		}
	}
}

// FuzzDN checks that JoinDN returns a valid DN with one part per name.
func FuzzDN(f *testing.F) {
	f.Add("shop", "api-0", "app")
	f.Add("", ".", "10.0.0.1:80")
	f.Add("\xff", "..", "a\x00b")
	f.Fuzz(func(t *testing.T, a, b, c string) {
		dn := JoinDN(a, b, c)
		if parsed, err := ParseDN(dn); err != nil || parsed != dn || !utf8.ValidString(dn) {
			t.Fatalf("invalid DN %q from %q: %v", dn, []string{a, b, c}, err)
		}
		if n := strings.Count(dn, "."); n != 2 {
			t.Fatalf("%q has %d dots, want 2", dn, n)
		}
		for _, root := range []string{"", JoinDN(a), JoinDN(a, b), dn} {
			if !inSubtree(dn, root) {
				t.Errorf("%q is not below %q", dn, root)
			}
		}
		// An arbitrary string is valid if and only if no part is empty.
		_, err := ParseDN(a)
		if bad := a != "" && slices.Contains(strings.Split(a, "."), ""); bad != (err != nil) {
			t.Errorf("ParseDN(%q): unexpected result %v", a, err)
		}
	})
}
