//go:build linux

package podfs

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"testing"
	"unsafe"

	"golang.org/x/sys/unix"
)

func openFile(t *testing.T, r *Resolver, namespace, path string) *File {
	t.Helper()
	ref, err := Open(unix.AT_FDCWD, path, 0)
	must(t, err)
	defer unix.Close(ref)
	f, err := r.Reopen(t.Context(), namespace, ref)
	must(t, err)
	t.Cleanup(func() { f.Close() })
	return f
}

func TestFileIsNotCached(t *testing.T) {
	t.Parallel()
	const size = 4 << 20
	sparse, err := os.Create(filepath.Join(t.TempDir(), "sparse"))
	if err != nil {
		t.Fatal(err)
	}
	defer sparse.Close()
	if err := sparse.Truncate(size); err != nil {
		t.Fatal(err)
	}
	if n, err := io.Copy(io.Discard, io.NewSectionReader(openFile(t, nil, "", sparse.Name()), 0, size)); n != size || err != nil {
		t.Fatalf("read %d of %d bytes: %v", n, size, err)
	}

	mapping, err := unix.Mmap(int(sparse.Fd()), 0, size, unix.PROT_READ, unix.MAP_SHARED)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = unix.Munmap(mapping) }()
	pages := make([]byte, size/os.Getpagesize())
	if _, _, errno := unix.Syscall(unix.SYS_MINCORE, uintptr(unsafe.Pointer(&mapping[0])), size, uintptr(unsafe.Pointer(&pages[0]))); errno != 0 {
		t.Fatal(errno)
	}
	if cached := len(pages) - bytes.Count(pages, []byte{0}); cached > 0 {
		t.Errorf("%d of %d pages are in the page cache", cached, len(pages))
	}
}

func TestReadDir(t *testing.T) {
	dir, want := t.TempDir(), map[Entry]bool{{"link", true}: true}
	must(t, os.Symlink("0", dir+"/link"))
	for i := range 1000 {
		want[Entry{Name: fmt.Sprint(i)}] = true
		must(t, os.WriteFile(filepath.Join(dir, fmt.Sprint(i)), nil, 0o600))
	}
	f, got := openFile(t, newResolver(t, func(string, int) error { return nil }), "shop", dir), map[Entry]bool{}
	for {
		entries, err := f.ReadDir(100)
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil || len(entries) == 0 || len(entries) > 100 {
			t.Fatalf("ReadDir(100) = %d entries, %v", len(entries), err)
		}
		for _, e := range entries {
			got[e] = true
		}
	}
	if !maps.Equal(got, want) {
		t.Errorf("listed %d entries, which differ from the %d expected", len(got), len(want))
	}
}
