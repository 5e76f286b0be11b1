package modbundle

import (
	"archive/tar"
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/internal/config"
	"trivet/internal/errs"
)

// Names of the parts.
const (
	ManifestFile = "module.yaml"
	WasmFile     = "logic.wasm"
	// The name of an object is between these two: an architecture by Go's name for it.
	objectBefore, objectAfter = "program.", ".o"
)

// Limits in bytes.
const (
	MaxSize     = 16 << 20
	maxManifest = 64 << 10
	maxObject   = 2 << 20
	maxWasm     = 4 << 20
)

// AnyArchitecture is that of objects that do not depend on one.
const AnyArchitecture = "any"

// Architectures are those that there may be objects for, by Go's names, and any.
var Architectures = []string{AnyArchitecture, "amd64", "arm64"}

// ReasonBundle: a file is no bundle, or one that cannot be used.
const ReasonBundle = "BAD_BUNDLE"

// Digest names a bundle: the SHA-256 of its bytes.
type Digest [sha256.Size]byte

// String is the digest as people see it.
func (d Digest) String() string { return "sha256:" + hex.EncodeToString(d[:]) }

// ParseDigest is the inverse of String.
func ParseDigest(s string) (d Digest, err error) {
	raw, err := hex.DecodeString(strings.TrimPrefix(s, "sha256:"))
	if err != nil || len(raw) != len(d) || !strings.HasPrefix(s, "sha256:") {
		return d, errs.New(codes.InvalidArgument, ReasonBundle, "%q is no digest of a bundle", s).
			WithHint("it is sha256: and 64 hexadecimal digits")
	}
	return Digest(raw), nil
}

// DigestOf names the bundle with these bytes.
func DigestOf(raw []byte) Digest { return sha256.Sum256(raw) }

// Bundle is a module. Its slices may share memory with what it was opened from; nobody
// changes them.
type Bundle struct {
	Manifest *Manifest
	// Source is the manifest as it was written.
	Source []byte
	// Objects are for the kernel, by architecture.
	Objects map[string][]byte
	// Wasm is empty if the events are the rows, or if Guest is the published one.
	Wasm []byte
	// Tricorder is the module for published agents, see Message. A bundle may have nothing else:
	// then it runs only there.
	Tricorder []byte
}

// ObjectFile is the name of the object for an architecture.
func ObjectFile(arch string) string { return objectBefore + arch + objectAfter }

// Object returns the one for an architecture; nil: there is none.
func (b *Bundle) Object(arch string) []byte {
	if o := b.Objects[arch]; o != nil {
		return o
	}
	return b.Objects[AnyArchitecture]
}

// Pack returns the bytes of a bundle. Manifest is not used: it follows from Source.
func (b *Bundle) Pack() ([]byte, error) {
	raw, err := b.write()
	if err != nil {
		return nil, err
	}
	_, err = Open(raw)
	return raw, err
}

func (b *Bundle) write() ([]byte, error) {
	parts := make(map[string][]byte)
	for name, part := range map[string][]byte{ManifestFile: b.Source, WasmFile: b.Wasm, TricorderFile: b.Tricorder} {
		if len(part) > 0 {
			parts[name] = part
		}
	}
	for arch, object := range b.Objects {
		parts[ObjectFile(arch)] = object
	}
	var out bytes.Buffer
	w := tar.NewWriter(&out)
	for _, name := range slices.Sorted(maps.Keys(parts)) {
		h := &tar.Header{Typeflag: tar.TypeReg, Name: name, Mode: 0o644, Size: int64(len(parts[name])), Format: tar.FormatUSTAR}
		if err := w.WriteHeader(h); err != nil {
			return nil, err
		}
		if _, err := w.Write(parts[name]); err != nil {
			return nil, err
		}
	}
	err := w.Close()
	return out.Bytes(), err
}

// Open takes a bundle apart. Whatever its bytes are, it needs no more memory than they
// and a little, and returns an [errs.Error] that says what is wrong.
func Open(raw []byte) (*Bundle, error) {
	b, err := open(raw)
	if err != nil {
		return nil, errs.New(codes.InvalidArgument, ReasonBundle, "this is no bundle that can be used: %w", err).
			WithHint("bundles are made by trivet module build")
	}
	return b, nil
}

func open(raw []byte) (b *Bundle, err error) {
	if len(raw) > MaxSize {
		return nil, fmt.Errorf("it has %d bytes, at most %d are allowed", len(raw), MaxSize)
	}
	b = &Bundle{Objects: make(map[string][]byte)}
	at := bytes.NewReader(raw)
	r := tar.NewReader(at)
	for last := ""; ; {
		h, err := r.Next()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return nil, fmt.Errorf("it is damaged or truncated: %w", err)
		}
		if h.Name <= last {
			return nil, fmt.Errorf("%q is twice there or out of order", h.Name)
		}
		last = h.Name
		into, most, err := b.part(h.Name)
		if err != nil {
			return nil, err
		}
		if h.Typeflag != tar.TypeReg || h.Size == 0 || h.Size > most {
			return nil, fmt.Errorf("%s has %d bytes; want a file with 1 to %d", h.Name, h.Size, most)
		}
		// The reader stands at the part's first byte.
		start := len(raw) - at.Len()
		if h.Size > int64(at.Len()) {
			return nil, fmt.Errorf("it is truncated in %s", h.Name)
		}
		into(raw[start : start+int(h.Size)])
	}
	if b.Tricorder != nil {
		if err := b.checkPublished(); err != nil {
			return nil, err
		}
	}
	if b.Manifest, err = b.manifest(); err != nil {
		return nil, err
	}
	if again, err := b.write(); err != nil || !bytes.Equal(again, raw) {
		return nil, errors.New("there is more in it than its parts, or they are written in another way")
	}
	return b, nil
}

func (b *Bundle) manifest() (*Manifest, error) {
	if b.Tricorder != nil && b.Source == nil && len(b.Objects) == 0 && b.Wasm == nil {
		return b.publishedOnly()
	}
	if b.Source == nil || len(b.Objects) == 0 {
		return nil, fmt.Errorf("it has no %s, or no object", ManifestFile)
	}
	m, err := config.Parse[Manifest](ManifestFile, b.Source)
	if err != nil {
		return nil, err
	}
	if err := m.Validate(); err != nil {
		return nil, fmt.Errorf("%s: %w", ManifestFile, err)
	}
	return m, nil
}

// part returns where the contents of a file go, and how many bytes it may have.
func (b *Bundle) part(name string) (into func([]byte), most int64, err error) {
	switch name {
	case ManifestFile:
		return func(c []byte) { b.Source = c }, maxManifest, nil
	case WasmFile:
		return func(c []byte) { b.Wasm = c }, maxWasm, nil
	case TricorderFile:
		return func(c []byte) { b.Tricorder = c }, maxPublished, nil
	}
	arch := strings.TrimSuffix(strings.TrimPrefix(name, objectBefore), objectAfter)
	if name != ObjectFile(arch) || !slices.Contains(Architectures, arch) {
		return nil, 0, fmt.Errorf("%q has no place in it", name)
	}
	return func(c []byte) { b.Objects[arch] = c }, maxObject, nil
}

// FromFiles makes a bundle of the files in a folder that have a place in one. Sources and
// whatever else is there are left out.
func FromFiles(dir fs.FS) (*Bundle, error) {
	b := &Bundle{Objects: make(map[string][]byte)}
	entries, err := fs.ReadDir(dir, ".")
	if err != nil {
		return nil, err
	}
	for _, e := range entries {
		into, most, err := b.part(e.Name())
		if err != nil {
			continue
		}
		info, err := e.Info()
		if err != nil {
			return nil, err
		}
		if info.Size() > most {
			return nil, errs.New(codes.InvalidArgument, ReasonBundle, "%s has %d bytes, at most %d are allowed", e.Name(), info.Size(), most)
		}
		content, err := fs.ReadFile(dir, e.Name())
		if err != nil {
			return nil, err
		}
		into(content)
	}
	if _, err := fs.Stat(dir, TricorderSource); err == nil {
		if b.Tricorder, err = readPublished(dir, TricorderSource); err != nil {
			return nil, err
		}
	}
	return reopen(b)
}

// reopen checks a bundle that was put together.
func reopen(b *Bundle) (*Bundle, error) {
	raw, err := b.Pack()
	if err != nil {
		return nil, err
	}
	return Open(raw)
}
