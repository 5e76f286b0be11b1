package logtree_test

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"trivet/node/debug/logtree"
	"trivet/test/kit/peersim"
)

const line = "2026-11-30T12:00:00.123456789Z "

// podFixture reads the entries produced by a running PodSource.
type podFixture struct {
	t      *testing.T
	dir    string
	reader *logtree.Reader
}

func startSource(t *testing.T, dir string) *podFixture {
	t.Helper()
	tree := logtree.New(logtree.Config{})
	f := &podFixture{t: t, dir: dir, reader: tree.Read(logtree.Filter{Children: true}, 0)}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- logtree.NewPodSource(dir).Run(ctx, tree) }()
	t.Cleanup(func() {
		cancel()
		if err := <-done; err != nil {
			t.Errorf("Run() = %v, want nil", err)
		}
	})
	return f
}

// expect checks the next entry. length is that of a truncated line, and otherwise 0.
func (f *podFixture) expect(dn, text string, length int64) {
	f.t.Helper()
	length = max(length, int64(len(text)))
	b, err := f.reader.Next(f.t.Context(), 1, 1<<30)
	if err != nil {
		f.t.Fatal(err)
	}
	e := b.Entries[0]
	if err := peersim.CheckLogEntry(e); err != nil {
		f.t.Error(err)
	}
	if e.GetDn() != dn || e.GetRaw().GetData() != text || e.GetRaw().GetOriginalLength() != length {
		f.t.Errorf("got %.200v, want %s %.100q %d", e, dn, text, length)
	}
}

func appendTo(t *testing.T, path, text string) {
	t.Helper()
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		t.Fatal(err)
	}
	f, err := os.OpenFile(path, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if _, err := f.WriteString(text); err != nil {
		t.Fatal(err)
	}
}

func TestContainersAreFollowed(t *testing.T) { synctest.Test(t, testContainersAreFollowed) }

func testContainersAreFollowed(t *testing.T) {
	dir := t.TempDir()
	app := filepath.Join(dir, "shop_api.0_uid-1", "app", "0.log")
	const dn = "containers.shop.api_0.app"
	appendTo(t, app, line+"stdout F hello world\n"+line+"stderr F \n"+line+"stdout P in ")
	f := startSource(t, dir)
	f.expect(dn, "hello world", 0)
	f.expect(dn, "", 0)

	// Complete both the unterminated record and the partial line.
	appendTo(t, app, "parts\n"+line+"stdout F , two\n")
	f.expect(dn, "in parts, two", 0)
	long := strings.Repeat("x", 3000)
	appendTo(t, app, line+"stdout P "+long+"\n"+line+"stdout F "+long+"\nnot of this form\n")
	f.expect(dn, long[:logtree.MaxRaw], 6000)
	f.expect(dn, "not of this form", 0)

	// Rotate the file, then start another container.
	appendTo(t, app, line+"stdout F last of the old file\n")
	if err := os.Rename(app, app+".20261130-120000"); err != nil {
		t.Fatal(err)
	}
	appendTo(t, app, line+"stdout F first of the new file\n")
	f.expect(dn, "last of the old file", 0)
	f.expect(dn, "first of the new file", 0)
	appendTo(t, filepath.Join(dir, "kube-system_dns_uid-2", "dns", "3.log"), line+"stdout F resolving\n")
	f.expect("containers.kube-system.dns.dns", "resolving", 0)
}

func TestLargeFileIsTailed(t *testing.T) { synctest.Test(t, testLargeFileIsTailed) }

func testLargeFileIsTailed(t *testing.T) {
	dir := t.TempDir()
	appendTo(t, filepath.Join(dir, "shop_api_uid-1", "app", "0.log"), strings.Repeat(line+"stdout F a line of the past\n", 20000)+line+"stdout F the end\n")
	f := startSource(t, dir)
	for n := 1; ; n++ {
		b, err := f.reader.Next(t.Context(), 1, 1<<30)
		if err != nil {
			t.Fatal(err)
		}
		text := b.Entries[0].GetRaw().GetData()
		if text == "the end" {
			if n < 1000 || n > 10000 {
				t.Errorf("read %d of 20001 lines, want only the tail", n)
			}
			return
		}
		if text != "a line of the past" {
			t.Fatalf("unexpected line %d: %q", n, text)
		}
	}
}

func TestMissingDirectory(t *testing.T) {
	t.Parallel()
	err := logtree.NewPodSource(filepath.Join(t.TempDir(), "none")).Run(t.Context(), logtree.New(logtree.Config{}))
	if !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("Run() = %v, want fs.ErrNotExist", err)
	}
}
