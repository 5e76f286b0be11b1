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
	"trivet/test/containerdtest"
)

// Forms in which FuzzSift has an archive come.
const (
	asIs = iota // the plan is not one, but what comes
	plain
	gzipped
	zstdCompressed
	forms
)

const (
	blockSize = 512
	planHead  = 6
)

// planned is an entry of an archive in the short form that craft reads: its kind, the
// lengths of its three texts, by how much its size is a lie, and the texts.
func planned(kind byte, name, link, data string, lie int8) []byte {
	head := []byte{kind, byte(len(name)), byte(len(link)), 0, 0, byte(lie)}
	binary.BigEndian.PutUint16(head[3:], uint16(len(data)))
	return append(head, name+link+data...)
}

// craft makes the archive of a plan. An archive itself is a bad thing to change at
// random: nearly all of it is zeros, and whatever else is hit, the header's sum is wrong.
// Nor can the fuzzer minimise so much: it tries for a minute each time that it finds
// something, and hardly does anything else.
func craft(plan []byte) []byte {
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
		copy(header[148:], "        ") // what the sum counts in its own place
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

// compressed returns data in one of the forms.
func compressed(t *testing.T, form byte, data []byte) []byte {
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

// FuzzSift: whatever comes, what is passed on is an archive with local names, links that
// stay inside, and no more bytes than are allowed; and who is refused is told what to do.
func FuzzSift(f *testing.F) {
	const max = 1000
	config := `{"os":"linux"}`
	f.Add(byte(plain), bytes.Join([][]byte{
		planned(tar.TypeReg, "config.json", "", config, 0),
		planned(tar.TypeReg, "a/layer.tar", "", "layer", 0),
		planned(tar.TypeSymlink, "b/layer.tar", "../a/layer.tar", "", 0),
		planned(tar.TypeReg, "manifest.json", "", `[{"Config":"config.json"}]`, 0),
	}, nil))
	f.Add(byte(gzipped), append(planned(tar.TypeDir, "blobs/", "", "", 0),
		planned(tar.TypeReg, "blobs/sha256/"+containerdtest.Digest([]byte(config)), "", config, 0)...))
	// Names and sizes that come in an entry of their own.
	f.Add(byte(zstdCompressed), append(planned(tar.TypeXHeader, "x", "", "14 path=../a\n", 0), planned(tar.TypeReg, "a", "", "1", 0)...))
	f.Add(byte(plain), append(planned(tar.TypeGNULongName, "x", "", "/etc/passwd\x00", 0), planned(tar.TypeReg, "a", "", "1", 0)...))
	f.Add(byte(plain), planned(tar.TypeReg, "a", "", strings.Repeat("x", 60), 100))
	f.Add(byte(asIs), []byte("\x1f\x8b\x08"))
	f.Add(byte(asIs), []byte("\x28\xb5\x2f\xfd\x00\xf8"))
	f.Fuzz(func(t *testing.T, form byte, plan []byte) {
		archive := plan
		if form %= forms; form != asIs {
			archive = compressed(t, form, craft(plan))
		}
		files, err := expand(&input{r: bytes.NewReader(archive)})
		if err != nil {
			return
		}
		defer files.close()
		var out bytes.Buffer
		if err := sift(&out, files, max); err != nil {
			if errs.From(err).Hint == "" {
				t.Errorf("%v does not say what to do", err)
			}
			return
		}
		left := int64(max)
		for r := tar.NewReader(&out); ; {
			h, err := r.Next()
			if errors.Is(err, io.EOF) {
				return
			}
			if err != nil {
				t.Fatalf("what is passed on is no archive: %v", err)
			}
			left -= h.Size
			if leadsOut(h.Name) || h.Typeflag == tar.TypeSymlink && (path.IsAbs(h.Linkname) || leadsOut(path.Join(path.Dir(h.Name), h.Linkname))) || left < 0 {
				t.Errorf("%q of %d bytes is passed on, link %q", h.Name, h.Size, h.Linkname)
			}
		}
	})
}

func leadsOut(name string) bool {
	clean := path.Clean(name)
	return path.IsAbs(clean) || clean == ".." || strings.HasPrefix(clean, "../")
}

func TestCraftedArchivesAreArchives(t *testing.T) {
	t.Parallel()
	plan := append(planned(tar.TypeReg, "a", "", "1", 0), planned(tar.TypeSymlink, "b/c", "../a", "", 0)...)
	if got, err := siftAll(craft(plan), 1<<10); err != nil || got != "a b/c" {
		t.Errorf("%q, %v", got, err)
	}
}
