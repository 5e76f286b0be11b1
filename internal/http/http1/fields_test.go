package http1

import (
	"fmt"
	"testing"
)

func TestCutField(t *testing.T) {
	for lines, want := range map[string]string{
		"A: 1 \r\nB: 2\r\n":       `"A" "1" true "B: 2\r\n"`,
		":path: /a:b\nc":          `":path" "/a:b" true "c"`,
		"A: 1\r\n 2\r\n\r\n":      `"A" "1\r\n 2\r\n" false "\r\n"`,
		"A : 1\n":                 `"A " "1" false ""`,
		"no colon\n":              `"no colon" "" false ""`,
		"\r\nbody":                `"" "" false "body"`,
		"A: with \x00 inside\r\n": `"A" "with \x00 inside" false ""`,
	} {
		f, rest, regular := CutField([]byte(lines))
		if got := fmt.Sprintf("%q %q %t %q", f.Name, f.Value, regular, rest); got != want {
			t.Errorf("CutField(%q) = %s, want %s", lines, got, want)
		}
	}
}

func TestParseHTTP2(t *testing.T) {
	const text = "\n:method: GET\n:scheme: http\n:path: /a\n:authority: shop\ncookie: a=1\nx: y\ncookie: b=2\n"
	var req Request
	lines := []byte(text)
	req.ParseHTTP2(lines)
	if got, want := fmt.Sprintf("%s %s %s", req.Method, req.Target, req.Fields), "GET /a [{host shop} {cookie a=1; b=2} {x y}]"; got != want {
		t.Errorf("request = %s, want %s", got, want)
	}
	if string(lines) != text {
		t.Errorf("the input has become %q", lines)
	}
}
