package outfile

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/iotest"

	"trivet/test/kit/errtest"
)

func setUp(t *testing.T) {
	for _, name := range []string{"HOME", "XDG_CACHE_HOME", "LocalAppData"} {
		t.Setenv(name, t.TempDir())
	}
	t.Chdir(t.TempDir())
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// write writes as a new process would.
func write(path, text string) error {
	ownRecords.Clear()
	return Write(nil, path, strings.NewReader(text), 0o600)
}

func wantContent(t *testing.T, path, want string) {
	t.Helper()
	if got, err := os.ReadFile(path); string(got) != want {
		t.Errorf("%s has %q, %v; want %q", path, got, err, want)
	}
}

func TestOnlyOwnUnchangedFilesAreReplaced(t *testing.T) {
	setUp(t)
	must(t, errors.Join(os.WriteFile("mine", []byte("A=1"), 0o600), os.WriteFile("empty", nil, 0o600),
		write("own", "A=1"), write("edited", "A=2"), os.WriteFile("edited", []byte("A=1"), 0o600)))
	for _, path := range []string{"mine", "edited"} {
		for _, err := range []error{Check(path), write(path, "B=2")} {
			if !errtest.Is(err, "ALREADY_EXISTS: only its own unchanged files") {
				t.Errorf("replace %s: %v", path, err)
			}
		}
		wantContent(t, path, "A=1")
	}
	for _, path := range []string{"own", "empty", "new"} {
		must(t, errors.Join(Check(path), write(path, "B=2")))
		wantContent(t, path, "B=2")
	}
	if err := WriteNew(nil, "own", strings.NewReader("C=3"), 0o600); !errtest.Is(err, "ALREADY_EXISTS: own already exists") {
		t.Errorf("WriteNew over a file: %v", err)
	}
	if err := Write(nil, "own", iotest.ErrReader(io.ErrUnexpectedEOF), 0o600); err == nil {
		t.Error("a failed read was written")
	}
	wantContent(t, "own", "B=2")
	if entries, _ := os.ReadDir("."); len(entries) != 5 {
		t.Errorf("the directory has %v", entries)
	}
}

func TestStdoutIsNoFile(t *testing.T) {
	setUp(t)
	var out strings.Builder
	must(t, errors.Join(Check("-"), Write(&out, "-", strings.NewReader("a"), 0o600), WriteNew(&out, "-", strings.NewReader("b"), 0o600)))
	if entries, _ := os.ReadDir("."); out.String() != "ab" || len(entries) > 0 {
		t.Errorf("printed %q, and created %v", &out, entries)
	}
}

func TestRecordsGoWithTheirFiles(t *testing.T) {
	setUp(t)
	must(t, errors.Join(write("a", "1"), write("a", "2"), os.Remove("a"), write("b", "1")))
	file, _ := locate("")
	if records, _ := os.ReadDir(filepath.Dir(file)); len(records) != 1 {
		t.Errorf("the records are %v, want that of b", records)
	}
}

func TestUpdateWithoutCacheDirectory(t *testing.T) {
	setUp(t)
	for _, name := range []string{"HOME", "XDG_CACHE_HOME", "LocalAppData"} {
		t.Setenv(name, "")
	}
	must(t, errors.Join(write("a", "1"), Write(nil, "a", strings.NewReader("2"), 0o600)))
	wantContent(t, "a", "2")
}
