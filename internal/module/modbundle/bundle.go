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
	"log/slog"
	"maps"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/internal/config"
	"trivet/internal/errs"
	"trivet/internal/format"
)

// File names within a bundle.
const (
	ManifestFile = "module.yaml"
	WasmFile     = "logic.wasm"
	// An eBPF object is named objectPrefix + GOARCH + objectSuffix.
	objectPrefix, objectSuffix = "program.", ".o"
)

// bundleVersion is the format version of a bundle. A later one is recorded in the archive's first file, [format.FileName].
const bundleVersion = 1

// Size limits in bytes.
const (
	MaxSize     = 16 << 20
	maxManifest = 64 << 10
	maxObject   = 6 << 20  // leaves room for DWARF
	maxWasm     = 12 << 20 // a Go guest has 2 to 5 MiB
)

// AnyArchitecture marks an object that runs on every architecture.
const AnyArchitecture = "any"

// Architectures lists the valid object architectures.
var Architectures = []string{AnyArchitecture, "amd64", "arm64"}

// A Digest is the SHA-256 hash that identifies a bundle.
type Digest [sha256.Size]byte

// String returns the digest in the form "sha256:<hex>".
func (d Digest) String() string { return "sha256:" + hex.EncodeToString(d[:]) }

// LogValue implements [slog.LogValuer]. A JSON log would otherwise list the bytes.
func (d Digest) LogValue() slog.Value { return slog.StringValue(d.String()) }

// ParseDigest is the inverse of String.
func ParseDigest(s string) (d Digest, err error) {
	raw, err := hex.DecodeString(strings.TrimPrefix(s, "sha256:"))
	if err != nil || len(raw) != len(d) || !strings.HasPrefix(s, "sha256:") {
		return d, errs.Errorf(codes.InvalidArgument, "invalid bundle digest %q", s).
			WithHint("use sha256: followed by 64 hexadecimal digits")
	}
	return Digest(raw), nil
}

// DigestOf returns the digest of a packed bundle.
func DigestOf(raw []byte) Digest { return sha256.Sum256(raw) }

// A Bundle is an unpacked module. Its slices may alias the input of [Open] and must
// not be modified.
type Bundle struct {
	Manifest *Manifest
	// Source is the text of module.yaml.
	Source []byte
	// Objects holds the eBPF objects by architecture.
	Objects map[string][]byte
	// Wasm is the guest program. It is empty if the module has no guest or uses the
	// Tricorder module's.
	Wasm []byte
	// Tricorder is the encoded module for upstream Tricorder agents. A bundle that contains
	// nothing else runs only on those agents.
	Tricorder []byte
}

// ObjectFile returns the file name of the object for an architecture.
func ObjectFile(arch string) string { return objectPrefix + arch + objectSuffix }

// Object returns the object that runs on arch, or nil.
func (b *Bundle) Object(arch string) []byte {
	if o := b.Objects[arch]; o != nil {
		return o
	}
	return b.Objects[AnyArchitecture]
}

// Pack encodes and validates the bundle. It uses Source and ignores Manifest.
func (b *Bundle) Pack() ([]byte, error) {
	raw, err := b.write()
	if err != nil {
		return nil, err
	}
	_, err = Open(raw)
	return raw, err
}

// Reopen returns the bundle that a server or node would get from the result of [Bundle.Pack]. It is
// valid, and its Manifest follows from Source.
func (b *Bundle) Reopen() (*Bundle, error) {
	raw, err := b.write()
	if err != nil {
		return nil, err
	}
	return Open(raw)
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

// IsArchive reports whether raw starts like a packed bundle, which is a tar archive.
func IsArchive(raw []byte) bool {
	const magicOffset = 257
	return len(raw) > magicOffset && bytes.HasPrefix(raw[magicOffset:], []byte("ustar"))
}

// Open decodes and validates a bundle. It is safe for untrusted input: memory use
// is proportional to len(raw). Errors are of type [errs.Error].
func Open(raw []byte) (*Bundle, error) {
	b, err := open(raw)
	if errors.Is(err, format.ErrNewer) {
		return nil, err
	}
	if err != nil {
		return nil, errs.Errorf(codes.InvalidArgument, "invalid module bundle: %w", err).
			WithHint("create bundles with `trivet module build`")
	}
	return b, nil
}

func checkVersion(raw []byte) error {
	r := tar.NewReader(bytes.NewReader(raw))
	if h, err := r.Next(); err != nil || h.Name != format.FileName {
		return nil
	}
	const maxVersionBytes = 20
	text, _ := io.ReadAll(io.LimitReader(r, maxVersionBytes)) // readFiles reports a truncated archive
	return format.CheckText("the module bundle", string(text), bundleVersion)
}

func open(raw []byte) (b *Bundle, err error) {
	if err := checkVersion(raw); err != nil {
		return nil, err
	}
	if len(raw) > MaxSize {
		return nil, fmt.Errorf("bundle has %d bytes, at most %d are allowed", len(raw), MaxSize)
	}
	b = &Bundle{Objects: make(map[string][]byte)}
	if err := b.readFiles(raw); err != nil {
		return nil, err
	}
	if b.Tricorder != nil {
		if err := b.checkTricorder(); err != nil {
			return nil, err
		}
	}
	b.Manifest, err = b.manifest()
	if err != nil {
		return nil, err
	}
	// The digest identifies a bundle, so the same content must have only one encoding.
	if encoded, err := b.write(); err != nil || !bytes.Equal(encoded, raw) {
		return nil, errors.New("archive is not in canonical form")
	}
	return b, nil
}

// readFiles sets the files of b from the archive raw. They share its memory.
func (b *Bundle) readFiles(raw []byte) error {
	src := bytes.NewReader(raw)
	r := tar.NewReader(src)
	for last := ""; ; {
		h, err := r.Next()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return fmt.Errorf("corrupt or truncated archive: %w", err)
		}
		if h.Name <= last {
			return fmt.Errorf("file %q is duplicated or out of order", h.Name)
		}
		last = h.Name
		set, limit, err := b.fileSetter(h.Name)
		if err != nil {
			return err
		}
		if h.Typeflag != tar.TypeReg || h.Size == 0 || h.Size > limit {
			return fmt.Errorf("%s has %d bytes; want a file with 1 to %d", h.Name, h.Size, limit)
		}
		// The reader is now positioned at the start of the file's content.
		start := len(raw) - src.Len()
		if h.Size > int64(src.Len()) {
			return fmt.Errorf("file %s is truncated", h.Name)
		}
		set(raw[start : start+int(h.Size)])
	}
}

func (b *Bundle) manifest() (*Manifest, error) {
	if b.Tricorder != nil && b.Source == nil && len(b.Objects) == 0 && b.Wasm == nil {
		return b.tricorderManifest()
	}
	if b.Source == nil || len(b.Objects) == 0 {
		return nil, fmt.Errorf("missing %s or eBPF object", ManifestFile)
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

// fileSetter returns a function that stores the named file in b, and the file's
// size limit.
func (b *Bundle) fileSetter(name string) (set func([]byte), limit int64, err error) {
	switch name {
	case ManifestFile:
		return func(c []byte) { b.Source = c }, maxManifest, nil
	case WasmFile:
		return func(c []byte) { b.Wasm = c }, maxWasm, nil
	case TricorderFile:
		return func(c []byte) { b.Tricorder = c }, maxTricorder, nil
	}
	arch := strings.TrimSuffix(strings.TrimPrefix(name, objectPrefix), objectSuffix)
	if name != ObjectFile(arch) || !slices.Contains(Architectures, arch) {
		return nil, 0, fmt.Errorf("unexpected file %q", name)
	}
	return func(c []byte) { b.Objects[arch] = c }, maxObject, nil
}

// ReadFiles reads a module directory, ignoring sources and unknown files. It neither
// validates the result nor sets its Manifest.
func ReadFiles(dir fs.FS) (*Bundle, error) {
	b := &Bundle{Objects: make(map[string][]byte)}
	entries, err := fs.ReadDir(dir, ".")
	if err != nil {
		return nil, err
	}
	for _, e := range entries {
		set, limit, err := b.fileSetter(e.Name())
		if err != nil {
			continue
		}
		info, err := e.Info()
		if err != nil {
			return nil, err
		}
		if info.Size() > limit {
			return nil, errs.Errorf(codes.InvalidArgument, "%s has %d bytes, at most %d are allowed", e.Name(), info.Size(), limit)
		}
		content, err := fs.ReadFile(dir, e.Name())
		if err != nil {
			return nil, err
		}
		set(content)
	}
	if _, err := fs.Stat(dir, TricorderSource); err == nil {
		b.Tricorder, err = readTricorder(dir, TricorderSource)
		if err != nil {
			return nil, err
		}
	}
	return b, nil
}
