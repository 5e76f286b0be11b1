package stringsx

import "testing"

func TestTruncate(t *testing.T) {
	for in, want := range map[string]string{
		"":          "",
		"123456":    "123456",
		"1234567":   "123…",
		"éééé":      "é…",
		"😀😀":        "…",
		"a\xff\xfe": "a\uFFFD",
		"1234\xff":  "123…", // the replacement is longer than the byte
	} {
		if got := Truncate(in, 6); got != want {
			t.Errorf("Truncate(%q, 6) = %q, want %q", in, got, want)
		}
	}
}
