//go:build linux

package image

import (
	"archive/tar"
	"bytes"
	"errors"
	"io"
	"strings"
	"testing"

	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/zstd"

	"trivet/internal/errs"
	"trivet/test/kit/containerdtest"
	"trivet/test/kit/errtest"
)

// tarEntry returns an archive with a single, arbitrary entry.
func tarEntry(t testing.TB, h tar.Header, data string) []byte {
	t.Helper()
	var out bytes.Buffer
	w := tar.NewWriter(&out)
	h.Size = int64(len(data))
	if err := w.WriteHeader(&h); err != nil {
		t.Fatal(err)
	}
	if _, err := io.WriteString(w, data); err != nil {
		t.Fatal(err)
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	return out.Bytes()
}

func sanitizedNames(archive []byte, limit int64) (string, error) {
	files, err := decompress(&countingReader{r: bytes.NewReader(archive)})
	if err != nil {
		return "", err
	}
	defer files.close()
	var out bytes.Buffer
	if err := sanitize(&out, files, limit); err != nil {
		return "", err
	}
	var names []string
	for r := tar.NewReader(&out); ; {
		h, err := r.Next()
		if errors.Is(err, io.EOF) {
			return strings.Join(names, " "), nil
		}
		if err != nil {
			return "", err
		}
		names = append(names, h.Name)
	}
}

func TestSanitizeRejectsInvalidArchives(t *testing.T) {
	t.Parallel()
	whole := tarEntry(t, tar.Header{Name: "a"}, strings.Repeat("x", 4096))
	var declared bytes.Buffer
	if err := tar.NewWriter(&declared).WriteHeader(&tar.Header{Name: "a", Size: 1 << 50}); err != nil {
		t.Fatal(err)
	}
	for name, tt := range map[string]struct {
		archive []byte
		reason  string
		want    string
	}{
		"parent path":          {tarEntry(t, tar.Header{Name: "../a"}, "x"), "INVALID_ARGUMENT", "outside"},
		"nested parent path":   {tarEntry(t, tar.Header{Name: "a/../../b"}, "x"), "INVALID_ARGUMENT", "outside"},
		"absolute path":        {tarEntry(t, tar.Header{Name: "/etc/passwd"}, "x"), "INVALID_ARGUMENT", "outside"},
		"control character":    {tarEntry(t, tar.Header{Name: "a\nb"}, "x"), "INVALID_ARGUMENT", "name"},
		"link to parent":       {tarEntry(t, tar.Header{Typeflag: tar.TypeSymlink, Name: "a/b", Linkname: "../../c"}, ""), "INVALID_ARGUMENT", "escapes"},
		"absolute link":        {tarEntry(t, tar.Header{Typeflag: tar.TypeSymlink, Name: "a", Linkname: "/c"}, ""), "INVALID_ARGUMENT", "escapes"},
		"device":               {tarEntry(t, tar.Header{Typeflag: tar.TypeBlock, Name: "a"}, ""), "INVALID_ARGUMENT", "unsupported file type"},
		"digest mismatch":      {containerdtest.Tar(t, containerdtest.File{Name: "blobs/sha256/" + containerdtest.Digest([]byte("a")), Data: []byte("b")}), "INVALID_ARGUMENT", "digest"},
		"blob without digest":  {tarEntry(t, tar.Header{Name: "blobs/sha256/x"}, "x"), "INVALID_ARGUMENT", "digest"},
		"huge file":            {declared.Bytes(), "RESOURCE_EXHAUSTED", "more than 1 MiB"},
		"huge document":        {tarEntry(t, tar.Header{Name: "manifest.json"}, strings.Repeat(" ", maxDocument+1)), "RESOURCE_EXHAUSTED", "more than 1 MiB"},
		"huge window":          {tarEntry(t, tar.Header{Name: "a/layer.tar"}, "\x28\xb5\x2f\xfd\x00\xf8\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00"), "INVALID_ARGUMENT", "window"},
		"truncated file":       {whole[:2000], "INVALID_ARGUMENT", "truncated"},
		"truncated header":     {whole[:100], "INVALID_ARGUMENT", "truncated"},
		"nothing":              {nil, "INVALID_ARGUMENT", "empty"},
		"not an image archive": {[]byte(strings.Repeat("hello ", 200)), "INVALID_ARGUMENT", "not an image archive"},
		"bzip2":                {[]byte("BZh91AY&SY"), "INVALID_ARGUMENT", "bzip2"},
		"trailing data":        {append(bytes.Clone(whole), make([]byte, maxPadding+1)...), "INVALID_ARGUMENT", "trailing data"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			got, err := sanitizedNames(tt.archive, 1<<20)
			if e := errs.From(err); e == nil || !errtest.Is(e, tt.reason) || !strings.Contains(e.Message, tt.want) || e.Hint == "" {
				t.Errorf("sanitizedNames() = %q, %+v; want %s with %q", got, e, tt.reason, tt.want)
			}
		})
	}
}

func TestCompressionFormats(t *testing.T) {
	t.Parallel()
	plain := containerdtest.Tar(t, containerdtest.File{Name: "./a/b", Data: []byte("1")}, containerdtest.File{Name: "c", Data: nil})
	pack := func(w io.WriteCloser, out *bytes.Buffer) []byte {
		if _, err := w.Write(plain); err != nil {
			t.Fatal(err)
		}
		if err := w.Close(); err != nil {
			t.Fatal(err)
		}
		return out.Bytes()
	}
	var a, b bytes.Buffer
	zstdWriter, err := zstd.NewWriter(&b, zstd.WithEncoderConcurrency(1))
	if err != nil {
		t.Fatal(err)
	}
	for name, archive := range map[string][]byte{"plain": plain, "gzip": pack(gzip.NewWriter(&a), &a), "zstd": pack(zstdWriter, &b)} {
		if got, err := sanitizedNames(archive, 1<<20); err != nil || got != "a/b c" {
			t.Errorf("sanitizedNames(%s) = %q, %v; want both files", name, got, err)
		}
		if got, err := sanitizedNames(archive[:len(archive)/2], 1<<20); errs.Reason(err) != "INVALID_ARGUMENT" {
			t.Errorf("sanitizedNames(truncated %s) = %q, %v; want INVALID_ARGUMENT", name, got, err)
		}
	}
}
