//go:build linux

package image

import (
	"archive/tar"
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"path"
	"strings"
	"testing"

	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/zstd"

	"trivet/internal/errs"
	"trivet/test/kit/containerdtest"
)

// Input encodings for FuzzSanitize.
const (
	asIs = iota // use the input itself as the archive
	plain
	gzipped
	zstdCompressed
	forms
)

const (
	blockSize = 512
	planHead  = 6
)

// planEntry encodes one entry for buildArchive: the type flag, three lengths, an
// error to add to the declared size, and then the name, link target and data.
func planEntry(kind byte, name, link, data string, sizeError int8) []byte {
	head := []byte{kind, byte(len(name)), byte(len(link)), 0, 0, byte(sizeError)}
	binary.BigEndian.PutUint16(head[3:], uint16(len(data)))
	return append(head, name+link+data...)
}

// buildArchive expands a compact plan into a tar archive. Fuzzing tar directly is
// ineffective: it is mostly zeros, mutations break the header checksum, and large
// inputs take a minute each to minimize.
func buildArchive(plan []byte) []byte {
	take := func(n int) []byte {
		part := plan[:min(n, len(plan))]
		plan = plan[len(part):]
		return part
	}
	var out []byte
	for len(plan) >= planHead {
		head := take(planHead)
		name, link := take(int(head[1])), take(int(head[2]))
		data := take(int(binary.BigEndian.Uint16(head[3:])))
		header := make([]byte, blockSize)
		copy(header[:100], name)
		copy(header[100:], "0000644\x00")
		copy(header[124:], fmt.Sprintf("%011o\x00", max(0, len(data)+int(int8(head[5])))))
		header[156] = head[0]
		copy(header[157:257], link)
		copy(header[257:], "ustar\x0000")
		copy(header[148:], "        ") // the checksum field counts as spaces
		sum := 0
		for _, b := range header {
			sum += int(b)
		}
		copy(header[148:], fmt.Sprintf("%06o\x00 ", sum))
		out = append(append(out, header...), data...)
		out = append(out, make([]byte, -len(data)&(blockSize-1))...)
	}
	return append(out, make([]byte, 2*blockSize)...)
}

// compress returns data in the given encoding.
func compress(t *testing.T, form byte, data []byte) []byte {
	t.Helper()
	var out bytes.Buffer
	var w io.WriteCloser
	switch form {
	case gzipped:
		w = gzip.NewWriter(&out)
	case zstdCompressed:
		z, err := zstd.NewWriter(&out, zstd.WithEncoderConcurrency(1), zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithWindowSize(zstd.MinWindowSize))
		if err != nil {
			t.Fatal(err)
		}
		w = z
	default:
		return data
	}
	if _, err := w.Write(data); err != nil {
		t.Fatal(err)
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	return out.Bytes()
}

// FuzzSanitize checks that the output is a valid archive within the size limit,
// with no escaping paths or links, and that every error has a hint.
func FuzzSanitize(f *testing.F) {
	const limit = 1000
	config := `{"os":"linux"}`
	f.Add(byte(plain), bytes.Join([][]byte{
		planEntry(tar.TypeReg, "config.json", "", config, 0),
		planEntry(tar.TypeReg, "a/layer.tar", "", "layer", 0),
		planEntry(tar.TypeSymlink, "b/layer.tar", "../a/layer.tar", "", 0),
		planEntry(tar.TypeReg, "manifest.json", "", `[{"Config":"config.json"}]`, 0),
	}, nil))
	f.Add(byte(gzipped), append(planEntry(tar.TypeDir, "blobs/", "", "", 0),
		planEntry(tar.TypeReg, "blobs/sha256/"+containerdtest.Digest([]byte(config)), "", config, 0)...))
	// PAX and GNU extension headers.
	f.Add(byte(zstdCompressed), append(planEntry(tar.TypeXHeader, "x", "", "14 path=../a\n", 0), planEntry(tar.TypeReg, "a", "", "1", 0)...))
	f.Add(byte(plain), append(planEntry(tar.TypeGNULongName, "x", "", "/etc/passwd\x00", 0), planEntry(tar.TypeReg, "a", "", "1", 0)...))
	f.Add(byte(plain), planEntry(tar.TypeReg, "a", "", strings.Repeat("x", 60), 100))
	f.Add(byte(asIs), []byte("\x1f\x8b\x08"))
	f.Add(byte(asIs), []byte("\x28\xb5\x2f\xfd\x00\xf8"))
	f.Fuzz(func(t *testing.T, form byte, plan []byte) {
		archive := plan
		form %= forms
		if form != asIs {
			archive = compress(t, form, buildArchive(plan))
		}
		files, err := decompress(&countingReader{r: bytes.NewReader(archive)})
		if err != nil {
			return
		}
		defer files.close()
		var out bytes.Buffer
		if err := sanitize(&out, files, limit); err != nil {
			if errs.From(err).Hint == "" {
				t.Errorf("error %v has no hint", err)
			}
			return
		}
		remaining := int64(limit)
		for r := tar.NewReader(&out); ; {
			h, err := r.Next()
			if errors.Is(err, io.EOF) {
				return
			}
			if err != nil {
				t.Fatalf("output is not a tar archive: %v", err)
			}
			remaining -= h.Size
			badLink := h.Typeflag == tar.TypeSymlink && (path.IsAbs(h.Linkname) || escapes(path.Join(path.Dir(h.Name), h.Linkname)))
			if escapes(h.Name) || badLink || remaining < 0 {
				t.Errorf("unsafe entry in output: name %q, size %d, link %q", h.Name, h.Size, h.Linkname)
			}
		}
	})
}

func escapes(name string) bool {
	clean := path.Clean(name)
	return path.IsAbs(clean) || clean == ".." || strings.HasPrefix(clean, "../")
}

func TestBuildArchive(t *testing.T) {
	t.Parallel()
	plan := append(planEntry(tar.TypeReg, "a", "", "1", 0), planEntry(tar.TypeSymlink, "b/c", "../a", "", 0)...)
	if got, err := sanitizedNames(buildArchive(plan), 1<<10); err != nil || got != "a b/c" {
		t.Errorf("sanitizedNames() = %q, %v; want both entries", got, err)
	}
}
