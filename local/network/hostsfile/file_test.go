package hostsfile

import (
	"bytes"
	"errors"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	_ "trivet/test/kit/strict"
)

var (
	web = Record{netip.MustParseAddr("127.130.0.1"), "web", "0000000a"}
	db  = Record{netip.MustParseAddr("127.130.0.2"), "db.shop.svc.cluster.local", "0000000b"}
)

var samples = []string{
	"",
	"127.0.0.1 localhost\n",
	"127.0.0.1 localhost",
	"127.0.0.1 localhost\r\n::1 localhost\r\n",
	"\ufeff# Copyright\r\n\r\n127.0.0.1\tlocalhost",
	"\ufeff",
	"mixed\nends\r",
	"\n\n\n",
	"# caf\xe9\x00\n",
	"10.0.0.1 mine # trivet 0000000a\n127.130.0.1 mine # trivet\n",
}

func withRecords(t testing.TB, data []byte, records ...Record) []byte {
	t.Helper()
	f, err := Parse(data)
	if err != nil {
		t.Fatal(err)
	}
	f.Records = records
	return f.Bytes()
}

func TestRestIsKept(t *testing.T) {
	for _, text := range samples {
		data := withRecords(t, []byte(text), web, db)
		if !strings.HasPrefix(string(data), text) || !strings.Contains(string(data), "\n127.130.0.1 web # trivet 0000000a") {
			t.Errorf("%q with records = %q", text, data)
		}
		if added := string(data[len(text):]); strings.Contains(text, "\r\n") && strings.Count(added, "\n") != strings.Count(added, "\r\n") {
			t.Errorf("%q has got other line ends: %q", text, added)
		}
		if got := withRecords(t, withRecords(t, data, db)); string(got) != text {
			t.Errorf("%q has become %q", text, got)
		}
	}
}

func TestEditsOfOthersAreKept(t *testing.T) {
	block := string(withRecords(t, []byte("a"), web, db))
	for name, tc := range map[string]struct{ text, want string }{
		"appended":       {block + "b\n", "a\nb\n"},
		"in the block":   {strings.Replace(block, "# END", "b\n# END", 1), "a\nb\n"},
		"no end marker":  {strings.Replace(block, endMarker, "b", 1), "a\nb\n"},
		"converted":      {strings.ReplaceAll(block, "\n", "\r\n"), "a"},
		"tabs":           {strings.ReplaceAll(block, " web ", "\tweb\t"), "a"},
		"commented out":  {strings.Replace(block, "127.130.0.1", "#127.130.0.1", 1), "a\n#127.130.0.1 web # trivet 0000000a\n"},
		"no last ending": {strings.TrimSpace(block), "a"},
	} {
		if got := withRecords(t, []byte(tc.text)); strings.ReplaceAll(string(got), "\r", "") != tc.want {
			t.Errorf("%s: got %q, want %q", name, got, tc.want)
		}
	}
}

func TestBlockStaysInPlace(t *testing.T) {
	for _, head := range []string{"", "a\n"} {
		for _, tail := range []string{"b\n", "b"} {
			before, want := string(withRecords(t, []byte(head), web))+tail, string(withRecords(t, []byte(head), web, db))+tail
			if got := withRecords(t, []byte(before), web, db); string(got) != want {
				t.Errorf("got %q, want %q", got, want)
			}
		}
	}
}

func TestOtherNames(t *testing.T) {
	f, err := Parse(withRecords(t, []byte("\ufeff10.0.0.1\tDB db.example. # web\r\n#10.0.0.2 old\n"), web))
	if names := f.OtherNames(); err != nil || len(names) != 2 || !names["db"] || !names["db.example"] {
		t.Errorf("got %v, %v; want db and db.example", names, err)
	}
}

func TestEdit(t *testing.T) {
	dir := t.TempDir()
	path, link := filepath.Join(dir, "hosts"), filepath.Join(dir, "link")
	if err := errors.Join(os.WriteFile(path, []byte("a\n"), 0o640), os.Link(path, link)); err != nil {
		t.Fatal(err)
	}
	edit := func(wantChanged bool, change func(*File)) string {
		t.Helper()
		changed, err := Edit(path, change)
		if err != nil || changed != wantChanged {
			t.Fatalf("Edit = %v, %v; want %v", changed, err, wantChanged)
		}
		data, _ := os.ReadFile(path)
		return string(data)
	}
	text := edit(true, func(f *File) { f.Records = []Record{web} })
	if linked, _ := os.ReadFile(link); string(linked) != text {
		t.Errorf("the file was replaced: its link has %q", linked)
	}
	edit(false, func(*File) {})

	// Another program appends to the file twice during an edit.
	interferences := []func() error{
		func() error { return os.WriteFile(path, []byte(text+"b\nc\n"), 0o640) },
		func() error { return os.WriteFile(path, []byte(text+"b\nc\nd\n"), 0o640) },
	}
	text = edit(true, func(f *File) {
		if len(interferences) > 0 {
			if err := interferences[0](); err != nil {
				t.Error(err)
			}
			interferences = interferences[1:]
		}
		f.Records = nil
	})
	if want := "a\nb\nc\nd\n"; text != want {
		t.Errorf("got %q, want %q", text, want)
	}
}

func TestUTF16IsRefused(t *testing.T) {
	if _, err := Parse([]byte("\xff\xfe#\x00")); err == nil {
		t.Error("a file in UTF-16 was accepted")
	}
}

func TestPolicy(t *testing.T) {
	policy := Policy{Namespace: "dev", Names: []string{"db.example.com", "a\nb"}}
	for want, names := range map[error][]string{
		nil: {
			"web", "web.shop", "web.db", "db.data", "api.dev", "kv-0.kv",
			"github.com.svc", "a.b.svc.prod.local", "localhost.shop.svc.cluster.local", "db.example.com",
		},
		ErrReserved: {
			"localhost", "ip6-localhost", "wpad", "a.localhost", "github.com", "api.github.com", "docker.io", "bbc.co.uk", "a.b.ck", "a.app",
			"printer.local", "host.docker.internal", "a.b.svc.github.com", "x.db.example.com",
		},
		ErrInvalid: {"", "a\nb", "web\n", "a b", "a#b", "Web", "github.com.", "a..b", "*.a", "1.2.3.4", "é", strings.Repeat("a.", 127) + "a"},
	} {
		for _, name := range names {
			if err := policy.Check(name); err != want {
				t.Errorf("Check(%q) = %v, want %v", name, err, want)
			}
		}
	}
	if err := (Policy{Namespace: "com"}).Check("github.com"); err != ErrReserved {
		t.Errorf("github.com in the namespace com: %v", err)
	}
}

// FuzzFile checks that a permitted name becomes exactly one record, and leaves no trace.
func FuzzFile(f *testing.F) {
	for _, text := range samples {
		f.Add([]byte(text), "web.shop")
		f.Add(withRecords(f, []byte(text), db), "a\n10.0.0.1 b")
	}
	f.Fuzz(func(t *testing.T, data []byte, name string) {
		parsed, err := Parse(data)
		if err != nil || new(Policy).Check(name) != nil {
			return
		}
		parsed.Records = nil
		rest := parsed.Bytes()
		if !bytes.Contains(data, []byte("trivet")) && !bytes.Equal(rest, data) {
			t.Fatalf("%q has become %q", data, rest)
		}
		want := []Record{{web.Addr, name, web.Owner}, db}
		parsed.Records = want
		again, err := Parse(parsed.Bytes())
		if err != nil {
			return // removing a marker has brought a byte order mark to the front
		}
		if !slices.Equal(again.Records, want) {
			t.Fatalf("records = %v, want %v", again.Records, want)
		}
		again.Records = nil
		if got := again.Bytes(); !bytes.Equal(got, rest) {
			t.Fatalf("%q has become %q", rest, got)
		}
	})
}
