//go:build e2e

package podfs

import (
	"bytes"
	"crypto/rand"
	"errors"
	"io"
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"

	"trivet/test/kit/needs"
)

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
