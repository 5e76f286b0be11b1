package fsutil

import (
	"errors"
	"io"
	"os"
	"path/filepath"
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
		if got, err := io.ReadAll(NewTextReader(iotest.OneByteReader(strings.NewReader(in)), int64(len(in)))); string(got) != want || err != nil {
			t.Errorf("read %q = %q, %v; want %q", in, got, err, want)
		}
	}
}

func TestLimit(t *testing.T) {
	_, err := io.ReadAll(NewTextReader(strings.NewReader("abcd"), 3))
	if _, ok := errors.AsType[*TooLargeError](err); !ok {
		t.Errorf("a stream past the limit: %v", err)
	}
	path := filepath.Join(t.TempDir(), "big")
	if err := os.WriteFile(path, make([]byte, 2<<10+1), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, read := range []func(string, int64) ([]byte, error){ReadFile, ReadText} {
		if data, err := read(path, 2<<10); data != nil || err == nil || err.Error() != "read "+path+": it exceeds the limit of 2 KiB" {
			t.Errorf("a file past the limit gives %d bytes, %v", len(data), err)
		}
		if data, err := read(path, 2<<10+1); len(data) != 2<<10+1 || err != nil {
			t.Errorf("a file at the limit gives %d bytes, %v", len(data), err)
		}
	}
}
