package podfs

import (
	"bytes"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"testing"
	"unsafe"

	"golang.org/x/sys/unix"

	"trivet/test/kit/needs"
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

// mountRAM returns a directory on a file system that has no direct I/O and never frees a page.
func mountRAM(t *testing.T) string {
	needs.Root(t)
	dir := t.TempDir()
	must(t, unix.Mount("", dir, "ramfs", 0, ""))
	t.Cleanup(func() { _ = unix.Unmount(dir, unix.MNT_DETACH) })
	return dir
}

func TestReadAt(t *testing.T) {
	t.Run("direct", func(t *testing.T) { testReadAt(t, nil, t.TempDir()) })
	t.Run("helper", func(t *testing.T) { testReadAt(t, newResolver(t, func(string, int) error { return nil }), mountRAM(t)) })
}

func testReadAt(t *testing.T, r *Resolver, dir string) {
	for _, size := range []int{0, 1, directAlignment, 2*directAlignment + 7, 2*maxRead + 7} {
		content, path := make([]byte, size), filepath.Join(dir, "file")
		rand.Read(content)
		if err := os.WriteFile(path, content, 0o600); err != nil {
			t.Fatal(err)
		}
		f, want := openFile(t, r, "shop", path), bytes.NewReader(content)
		for _, offset := range []int64{0, 1, directAlignment - 1, directAlignment, int64(size), int64(size) + 1} {
			for _, length := range []int{1, 7, directAlignment, 3 * maxRead} {
				got, gotErr := readAt(f, offset, length)
				if data, err := readAt(want, offset, length); !bytes.Equal(got, data) || gotErr != err { //nolint:errorlint // io.EOF is never wrapped
					t.Errorf("size %d: %d bytes at %d: got %d bytes and %v, want %d and %v", size, length, offset, len(got), gotErr, len(data), err)
				}
			}
		}
	}
}

func readAt(r io.ReaderAt, offset int64, length int) ([]byte, error) {
	p := make([]byte, length)
	n, err := r.ReadAt(p, offset)
	return p[:n], err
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

// A pod can mount a ramfs in a user namespace. Each hole that is read there becomes a page.
func TestPinnedPagesCostOnlyTheirNamespace(t *testing.T) {
	r, path := newResolver(t, limitMemory(t, "32M")), filepath.Join(mountRAM(t), "sparse")
	must(t, os.WriteFile(path, nil, 0o600))
	must(t, os.Truncate(path, 256<<20))
	n, err := io.Copy(io.Discard, io.NewSectionReader(openFile(t, r, "mallory", path), 0, 256<<20))
	if !errors.Is(err, ErrUnavailable) || n > 32<<20 {
		t.Errorf("read %d MiB: %v; want at most 32 and %v", n>>20, err, ErrUnavailable)
	}
	if _, err := openFile(t, r, "shop", path).ReadAt(make([]byte, 1<<20), 200<<20); err != nil {
		t.Errorf("another namespace: %v", err)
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
