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
	"trivet/test/containerdtest"
)

// entry makes an archive with one entry, as nobody's tool would write it.
func entry(t testing.TB, h tar.Header, data string) []byte {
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

func siftAll(archive []byte, max int64) (string, error) {
	files, err := expand(&input{r: bytes.NewReader(archive)})
	if err != nil {
		return "", err
	}
	defer files.close()
	var out bytes.Buffer
	if err := sift(&out, files, max); err != nil {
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

func TestWhatNoImageHasIsRefused(t *testing.T) {
	t.Parallel()
	whole := entry(t, tar.Header{Name: "a"}, strings.Repeat("x", 4096))
	var declared bytes.Buffer
	if err := tar.NewWriter(&declared).WriteHeader(&tar.Header{Name: "a", Size: 1 << 50}); err != nil {
		t.Fatal(err)
	}
	for name, tt := range map[string]struct {
		archive []byte
		reason  string
		want    string
	}{
		"path upwards":         {entry(t, tar.Header{Name: "../a"}, "x"), ReasonInvalid, "outside"},
		"hidden path upwards":  {entry(t, tar.Header{Name: "a/../../b"}, "x"), ReasonInvalid, "outside"},
		"absolute path":        {entry(t, tar.Header{Name: "/etc/passwd"}, "x"), ReasonInvalid, "outside"},
		"odd name":             {entry(t, tar.Header{Name: "a\nb"}, "x"), ReasonInvalid, "name"},
		"link upwards":         {entry(t, tar.Header{Typeflag: tar.TypeSymlink, Name: "a/b", Linkname: "../../c"}, ""), ReasonInvalid, "leads out"},
		"absolute link":        {entry(t, tar.Header{Typeflag: tar.TypeSymlink, Name: "a", Linkname: "/c"}, ""), ReasonInvalid, "leads out"},
		"device":               {entry(t, tar.Header{Typeflag: tar.TypeBlock, Name: "a"}, ""), ReasonInvalid, "neither a file"},
		"blob of another name": {containerdtest.Tar(t, containerdtest.File{Name: "blobs/sha256/" + containerdtest.Digest([]byte("a")), Data: []byte("b")}), ReasonInvalid, "digest"},
		"blob without digest":  {entry(t, tar.Header{Name: "blobs/sha256/x"}, "x"), ReasonInvalid, "digest"},
		"huge file":            {declared.Bytes(), ReasonTooLarge, "more than 1 MiB"},
		"huge document":        {entry(t, tar.Header{Name: "manifest.json"}, strings.Repeat(" ", maxDocument+1)), ReasonTooLarge, "more than 1 MiB"},
		"huge window":          {entry(t, tar.Header{Name: "a/layer.tar"}, "\x28\xb5\x2f\xfd\x00\xf8\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00"), ReasonInvalid, "window"},
		"cut in a file":        {whole[:2000], ReasonInvalid, "cut off"},
		"cut in a header":      {whole[:100], ReasonInvalid, "cut off"},
		"nothing":              {nil, ReasonInvalid, "empty"},
		"no archive":           {[]byte(strings.Repeat("hello ", 200)), ReasonInvalid, "no archive"},
		"another compression":  {[]byte("BZh91AY&SY"), ReasonInvalid, "bzip2"},
		"something behind":     {append(bytes.Clone(whole), make([]byte, maxPadding+1)...), ReasonInvalid, "follows the end"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			got, err := siftAll(tt.archive, 1<<20)
			if e := errs.From(err); e == nil || e.Reason != tt.reason || !strings.Contains(e.Message, tt.want) || e.Hint == "" {
				t.Errorf("%q, %+v; want %s, %q", got, e, tt.reason, tt.want)
			}
		})
	}
}

func TestEndlessEntriesAreRefused(t *testing.T) {
	t.Parallel()
	read, write := io.Pipe()
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		w := tar.NewWriter(write)
		for {
			if w.WriteHeader(&tar.Header{Name: "layer"}) != nil {
				return
			}
		}
	}()
	err := sift(io.Discard, read, 1<<20)
	read.Close()
	<-ended
	if errs.Reason(err) != ReasonInvalid || !strings.Contains(err.Error(), "entries") {
		t.Errorf("error is %v", err)
	}
}

func TestArchivesAreReadCompressedOrNot(t *testing.T) {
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
		if got, err := siftAll(archive, 1<<20); err != nil || got != "a/b c" {
			t.Errorf("%s: %q, %v", name, got, err)
		}
		if got, err := siftAll(archive[:len(archive)/2], 1<<20); errs.Reason(err) != ReasonInvalid {
			t.Errorf("half of %s: %q, %v", name, got, err)
		}
	}
}

// zeros is an endless file.
type zeros struct{}

func (zeros) Read(p []byte) (int, error) {
	clear(p)
	return len(p), nil
}

func TestDecompressionBombIsRefused(t *testing.T) {
	t.Parallel()
	read, write := io.Pipe()
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		z := gzip.NewWriter(write)
		w := tar.NewWriter(z)
		if w.WriteHeader(&tar.Header{Name: "layer", Size: 1 << 40}) == nil {
			_, _ = io.Copy(w, zeros{}) // until nobody reads any more
		}
	}()
	in := &input{r: read}
	files, err := expand(in)
	if err != nil {
		t.Fatal(err)
	}
	err = sift(io.Discard, files, 1<<41)
	read.Close()
	<-ended
	if errs.Reason(err) != ReasonInvalid || !strings.Contains(err.Error(), "expands") {
		t.Errorf("error is %v after %d bytes", err, in.n)
	}
}
