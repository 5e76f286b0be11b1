package render

import (
	"encoding/json"
	"errors"
	"strings"
	"testing"

	"sigs.k8s.io/yaml"
)

func TestStructuredOutputEscapesControls(t *testing.T) {
	const controls = "\x1b\x7f\u0085\u009b\u202e\u2066\u2028"
	for _, text := range []string{controls, "a\u202eb", "two\nlines\u202e", `\u202e \0 "é<😀"`, strings.Repeat("word \u009b", 50)} {
		for _, format := range []Format{JSON, JSONL, YAML} {
			var out, errOut strings.Builder
			p := &Printer{Out: &out, Err: &errOut, Format: format}
			p.Error(errors.New(text))
			var got map[string]string
			err := errors.Join(Object(p, map[string]string{"k": text}, nil), yaml.Unmarshal([]byte(out.String()), &got))
			if err != nil || got["k"] != text || strings.ContainsAny(out.String()+errOut.String(), controls) {
				t.Errorf("%q as %s = %q, %v", text, format, out.String(), err)
			}
		}
	}
}

func TestTextStaysDistinguishable(t *testing.T) {
	for _, tt := range []struct{ in, text, decodedJSON string }{
		{"é\"\n", `é"\n`, "é\"\n"},
		{"\x9b\xff", `\x9b\xff`, "\ufffd9b\ufffdff"},
		{`\xff`, `\\xff`, `\xff`},
		{"\ufffdff", "\ufffdff", "\ufffdef\ufffdbf\ufffdbdff"},
		{"\x1b\u009b\u202e", `\x1b\u009b\u202e`, "\x1b\u009b\u202e"},
	} {
		if got := AppendText(nil, []byte(tt.in)); string(got) != tt.text {
			t.Errorf("AppendText(%q) = %s, want %s", tt.in, got, tt.text)
		}
		var got string
		if err := json.Unmarshal(AppendJSONString(nil, []byte(tt.in)), &got); err != nil || got != tt.decodedJSON {
			t.Errorf("AppendJSONString(%q) decodes to %q, %v; want %q", tt.in, got, err, tt.decodedJSON)
		}
	}
	if got := Clean("\x9b"); got != "\ufffd" {
		t.Errorf("Clean(8-bit CSI) = %q", got)
	}
}
