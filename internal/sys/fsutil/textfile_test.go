package fsutil

import (
	"io"
	"strings"
	"testing"
	"testing/iotest"
)

func TestNewReader(t *testing.T) {
	for in, want := range map[string]string{
		"":                              "",
		"a":                             "a",
		"\xff\x00\xfe binary":           "\xff\x00\xfe binary",
		"\xef\xbb\xbfaé":                "aé",
		"\xff\xfea\x00\xe9\x00\n\x00":   "aé\n",
		"\xfe\xff\x00a\xd8\x3d\xde\x00": "a\U0001f600",
	} {
		if got, err := io.ReadAll(NewTextReader(iotest.OneByteReader(strings.NewReader(in)))); string(got) != want || err != nil {
			t.Errorf("read %q = %q, %v; want %q", in, got, err, want)
		}
	}
}
