package image

import (
	"archive/tar"
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"path"
	"strings"

	"github.com/klauspost/compress/zstd"
	"github.com/opencontainers/go-digest"

	"trivet/internal/errs"
)

const (
	// maxEntries is how many files and links an archive may have: an image has up to
	// 127 layers, with up to three files each.
	maxEntries = 10_000
	// maxDocument bounds each file that is read as a whole: indexes, manifests,
	// configurations.
	maxDocument = 4 << 20
	// maxNameLength is that of a path in the archive.
	maxNameLength = 512
	// maxPadding is what may follow the end of the archive; writers fill up blocks.
	maxPadding = 1 << 20
)

// documents are read as a whole by who interprets the archive.
var documents = []string{"index.json", "manifest.json", "oci-layout"}

// sift copies an archive, without what has no meaning for an image, and refuses what no
// image has. What it has written when it returns an error is part of an archive. max
// bounds the sum of all files in bytes.
func sift(w io.Writer, r io.Reader, max int64) error {
	in, out := tar.NewReader(r), tar.NewWriter(w)
	left := max
	for n := 0; ; n++ {
		h, err := in.Next()
		if errors.Is(err, io.EOF) && n > 0 {
			break
		}
		if err != nil {
			return damaged(err)
		}
		if n == maxEntries {
			return refuse("the archive has more than %d entries, which no image needs", maxEntries)
		}
		name, err := localName(h.Name)
		if err != nil {
			return err
		}
		switch h.Typeflag {
		case tar.TypeDir, tar.TypeXGlobalHeader:
			continue
		case tar.TypeSymlink:
			// Docker's older form has them, from one layer to an equal one.
			if _, err := localName(path.Join(path.Dir(name), h.Linkname)); err != nil || path.IsAbs(h.Linkname) {
				return refuse("%s is a link that leads out of the archive", name)
			}
			err = out.WriteHeader(&tar.Header{Typeflag: tar.TypeSymlink, Name: name, Linkname: h.Linkname})
		case tar.TypeReg:
			if h.Size > left {
				return tooLarge("the archive has more than %d MiB in it", max>>20)
			}
			left -= h.Size
			err = siftFile(out, in, h, name)
		default:
			return refuse("%s is neither a file nor a folder nor a link", name)
		}
		if err != nil {
			return err
		}
	}
	if err := out.Close(); err != nil {
		return err
	}
	rest, err := io.Copy(io.Discard, io.LimitReader(r, maxPadding+1))
	if err != nil {
		return damaged(err)
	}
	if rest > maxPadding {
		return refuse("something follows the end of the archive")
	}
	return nil
}

// damaged explains what the readers of tar and of compressed streams say.
func damaged(err error) error {
	var refusal *errs.Error
	switch {
	case errors.As(err, &refusal):
		return err
	case errors.Is(err, io.EOF):
		return refuse("the archive is empty")
	case errors.Is(err, io.ErrUnexpectedEOF):
		return refuse("the archive is cut off")
	case errors.Is(err, zstd.ErrWindowSizeExceeded), errors.Is(err, zstd.ErrDecoderSizeExceeded):
		return refuse("the archive is compressed with a window of more than %d MiB", maxWindow>>20)
	}
	return refuse("this is no archive of an image: %w", err)
}

// localName returns a path as everybody understands it, below the archive's root.
func localName(name string) (string, error) {
	clean := path.Clean(name)
	odd := func(r rune) bool { return r < ' ' || r == '\\' || r == 0x7f || r == '\uFFFD' }
	switch {
	case len(name) > maxNameLength, strings.ContainsFunc(name, odd):
		return "", refuse("the archive has a file with a name that no image has: %.64q", name)
	case name == "", path.IsAbs(clean), clean == "..", strings.HasPrefix(clean, "../"):
		return "", refuse("the archive has a file that is outside of it: %.64q", name)
	}
	return clean, nil
}

// siftFile copies one file.
func siftFile(out *tar.Writer, in io.Reader, h *tar.Header, name string) error {
	for key := range h.PAXRecords {
		if strings.HasPrefix(key, "GNU.sparse.") {
			return refuse("%s is a sparse file, which no image has", name)
		}
	}
	for _, d := range documents {
		if name == d && h.Size > maxDocument {
			return refuse("%s has more than %d MiB", name, maxDocument>>20)
		}
	}
	want, isBlob, err := blobDigest(name)
	if err != nil {
		return err
	}
	if err := out.WriteHeader(&tar.Header{Typeflag: tar.TypeReg, Name: name, Size: h.Size, Mode: 0o644}); err != nil {
		return err
	}
	buf := bufio.NewReaderSize(in, 64<<10)
	if begin, err := buf.Peek(int(min(h.Size, zstd.HeaderMaxSize))); err != nil {
		return damaged(err)
	} else if err := checkWindow(name, begin); err != nil {
		return err
	}
	var to io.Writer = out
	var verifier digest.Verifier
	if isBlob {
		verifier = want.Verifier()
		to = io.MultiWriter(out, verifier)
	}
	reading := &input{r: buf}
	if _, err := io.Copy(to, reading); err != nil {
		if reading.err != nil {
			return damaged(err)
		}
		return err // of who takes it
	}
	if isBlob && !verifier.Verified() {
		return refuse("%s is not what its name says: its digest is another one", name)
	}
	return nil
}

// blobDigest returns what a blob of an OCI image layout has to be.
func blobDigest(name string) (digest.Digest, bool, error) {
	rest, ok := strings.CutPrefix(name, "blobs/")
	if !ok {
		return "", false, nil
	}
	algorithm, hex, _ := strings.Cut(rest, "/")
	d := digest.Digest(fmt.Sprintf("%s:%s", algorithm, hex))
	if err := d.Validate(); err != nil {
		return "", false, refuse("%.128s is not named after a digest: %w", name, err)
	}
	return d, true, nil
}

// checkWindow refuses a compressed layer that nobody could read in little memory.
func checkWindow(name string, begin []byte) error {
	// A frame to be skipped, which could hide the next one's window.
	skipped := len(begin) >= 4 && begin[0]&0xf0 == 0x50 && bytes.Equal(begin[1:4], []byte{0x2a, 0x4d, 0x18})
	if !bytes.HasPrefix(begin, magicZstd) && !skipped {
		return nil
	}
	var h zstd.Header
	if err := h.Decode(begin); err != nil || skipped || h.WindowSize > maxWindow {
		return refuse("%s is compressed with a window of more than %d MiB", name, maxWindow>>20)
	}
	return nil
}
