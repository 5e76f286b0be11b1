package fsutil

import (
	"bytes"
	"crypto/rand"
	"io"
	"os"
	"path/filepath"
	"testing"
	"testing/iotest"
	"unsafe"

	"golang.org/x/sys/unix"
)

func openUntrusted(t *testing.T, path string) *UntrustedFile {
	t.Helper()
	f, err := OpenUntrusted(path)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { f.Close() })
	return f
}

func TestUntrustedReadAt(t *testing.T) {
	t.Parallel()
	for _, size := range []int{0, 1, directAlignment, 2*directAlignment + 7} {
		content, path := make([]byte, size), filepath.Join(t.TempDir(), "file")
		rand.Read(content)
		if err := os.WriteFile(path, content, 0o600); err != nil {
			t.Fatal(err)
		}
		f, want := openUntrusted(t, path), bytes.NewReader(content)
		for _, offset := range []int64{0, 1, directAlignment - 1, directAlignment, int64(size), int64(size) + 1} {
			for _, length := range []int{1, 7, directAlignment, 3 * directAlignment} {
				got, gotErr := readAt(f, offset, length)
				if data, err := readAt(want, offset, length); !bytes.Equal(got, data) || gotErr != err { //nolint:errorlint // io.EOF is never wrapped
					t.Errorf("size %d: %d bytes at %d: got %d bytes and %v, want %d and %v", size, length, offset, len(got), gotErr, len(data), err)
				}
			}
		}
		if err := iotest.TestReader(io.NewSectionReader(f, 0, int64(size)), content); err != nil {
			t.Errorf("size %d: %v", size, err)
		}
	}
}

func readAt(r io.ReaderAt, offset int64, length int) ([]byte, error) {
	p := make([]byte, length)
	n, err := r.ReadAt(p, offset)
	return p[:n], err
}

func TestUntrustedFileIsNotCached(t *testing.T) {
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
	if n, err := io.Copy(io.Discard, io.NewSectionReader(openUntrusted(t, sparse.Name()), 0, size)); n != size || err != nil {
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
