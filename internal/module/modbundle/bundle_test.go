package modbundle

import (
	"archive/tar"
	"bytes"
	"crypto/ed25519"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"trivet/internal/errs"
	"trivet/test/kit/errtest"
)

const manifest = `name: exec-snoop
version: 1.2.0
description: Programs that are started
programs:
  - {name: on_exec, attach: tracepoint, target: sched/sched_process_exec}
events: events
columns:
  - {name: when, type: time}
  - {name: pid, type: u32}
  - {name: ok, type: bool}
  - {name: parent, type: u32}
  - {name: name, type: "text[16]"}
  - {name: bytes, type: u64, unit: bytes}
`

func sample(t testing.TB) *Bundle {
	t.Helper()
	return &Bundle{Source: []byte(manifest), Objects: map[string][]byte{"amd64": []byte("\x7fELF")}, Wasm: []byte("\x00asm")}
}

func pack(t testing.TB, b *Bundle) []byte {
	t.Helper()
	raw, err := b.Pack()
	if err != nil {
		t.Fatal(err)
	}
	return raw
}

func TestPackOpenRoundTrip(t *testing.T) {
	t.Parallel()
	b := sample(t)
	raw := pack(t, b)
	if !bytes.Equal(raw, pack(t, sample(t))) {
		t.Error("Pack() is not deterministic")
	}
	got, err := Open(raw)
	if err != nil {
		t.Fatal(err)
	}
	offsets, size := got.Manifest.Offsets()
	if diff := cmp.Diff([]int{0, 8, 12, 16, 20, 40}, offsets); diff != "" || size != 48 {
		t.Errorf("row size = %d, want 48; offsets (-want +got):\n%s", size, diff)
	}
	got.Manifest = nil
	if diff := cmp.Diff(b, got); diff != "" {
		t.Errorf("(-packed +opened):\n%s", diff)
	}
	if d, err := ParseDigest(DigestOf(raw).String()); err != nil || d != DigestOf(raw) {
		t.Errorf("ParseDigest(%s) = %s, %v", DigestOf(raw), d, err)
	}
}

func TestOpenRejectsInvalidBundles(t *testing.T) {
	t.Parallel()
	good := pack(t, sample(t))
	archive := func(headers ...tar.Header) []byte {
		var out bytes.Buffer
		w := tar.NewWriter(&out)
		for _, h := range headers {
			body := []byte(strings.Repeat("x", int(h.Size)))
			if h.Name == ManifestFile && h.Typeflag != tar.TypeSymlink {
				body = []byte(manifest)
				h.Size = int64(len(body))
			}
			if err := w.WriteHeader(&h); err != nil {
				t.Fatal(err)
			}
			if _, err := w.Write(body); err != nil {
				t.Fatal(err)
			}
		}
		if err := w.Close(); err != nil {
			t.Fatal(err)
		}
		return out.Bytes()
	}
	for _, c := range []struct {
		name, want string
		raw        []byte
	}{
		{"empty", "missing module.yaml", nil},
		{"not a tar file", "corrupt", []byte(strings.Repeat("no archive ", 100))},
		{"truncated", "truncated", good[:1600]},
		{"missing trailer", "canonical", good[:len(good)-512]},
		{"trailing data", "canonical", append(bytes.Clone(good), make([]byte, 512)...)},
		{"path traversal", "unexpected file", archive(tar.Header{Name: "../../etc/passwd", Size: 1})},
		{"relative path", "unexpected file", archive(tar.Header{Name: "./module.yaml", Size: 1})},
		{"symlink", "want a file", archive(tar.Header{Name: ManifestFile, Typeflag: tar.TypeSymlink, Linkname: "/etc/shadow"})},
		{"duplicate file", "duplicate", archive(tar.Header{Name: ManifestFile}, tar.Header{Name: ManifestFile})},
		{"unknown architecture", "unexpected file", archive(tar.Header{Name: "program.vax.o", Size: 1})},
		{"file owner", "canonical", archive(tar.Header{Name: ManifestFile, Mode: 0o644}, tar.Header{Name: "program.amd64.o", Size: 4, Uid: 7, Mode: 0o644})},
		{"oversized object", "want a file", archive(tar.Header{Name: ManifestFile}, tar.Header{Name: "program.amd64.o", Size: maxObject + 1})},
		{"too large", "at most", make([]byte, MaxSize+1)},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			if _, err := Open(c.raw); err == nil || errs.Reason(err) != "INVALID_ARGUMENT" || !strings.Contains(err.Error(), c.want) {
				t.Errorf("Open() = %v, want an error containing %q", err, c.want)
			}
		})
	}
}

func TestValidateReportsAllErrors(t *testing.T) {
	t.Parallel()
	b := sample(t)
	b.Source = []byte(`name: Exec Snoop
version: "1 0"
programs:
  - {name: on_exec, attach: tracepoint}
  - {name: on_exec, attach: xdp, target: eth0}
  - {name: f, attach: uprobe, target: malloc, binary: ../libc.so}
  - {name: g, attach: perf, hertz: 100000}
  - {name: h, attach: telepathy}
events: "drop table"
columns:
  - {name: pid, type: u32}
  - {name: PID, type: int}
  - {name: trivet_row, type: u32}
  - {name: Trivet_Store, type: u32}
  - {name: NODE, type: u32}
  - {name: t, type: "text[0]"}
wasmPages: 100000
`)
	_, err := b.Pack()
	if err == nil {
		t.Fatal("Pack() accepted an invalid manifest")
	}
	for _, want := range []string{
		"Exec Snoop", "target: required for attach type tracepoint", "duplicate", "privileged", "binary", "hertz",
		"telepathy", "drop table", `"int"`, "text[0]", "PID", "wasmPages",
		"set field: trivet_row", "set field: Trivet_Store", "set field: NODE",
	} {
		if !strings.Contains(err.Error(), want) {
			t.Errorf("error does not mention %q:\n%v", want, err)
		}
	}
	b.Source = []byte(strings.Replace(manifest, "columns:", "colums:", 1))
	if _, err := b.Pack(); err == nil || !strings.Contains(err.Error(), "columns") {
		t.Errorf("Pack() with a misspelled key = %v, want a suggestion", err)
	}
}

func TestSignatures(t *testing.T) {
	t.Parallel()
	private, public, err := NewKey()
	if err != nil {
		t.Fatal(err)
	}
	key, err := ParsePrivateKey(private)
	if err != nil {
		t.Fatal(err)
	}
	pub, err := ParsePublicKey(public)
	if err != nil {
		t.Fatal(err)
	}
	_, other, err := ed25519.GenerateKey(nil)
	if err != nil {
		t.Fatal(err)
	}
	d := DigestOf([]byte("bundle"))
	trusted := []ed25519.PublicKey{other.Public().(ed25519.PublicKey), pub}
	if got, err := Verify(trusted, d, Sign(key, d)); err != nil || !got.Equal(pub) {
		t.Errorf("Verify() = %v, %v; want the signing key", got, err)
	}
	for name, sig := range map[string][]byte{
		"other bundle": Sign(key, DigestOf(nil)), "none": nil, "bare digest": ed25519.Sign(key, d[:]), "cut": Sign(key, d)[:63],
	} {
		if _, err := Verify(trusted, d, sig); !errtest.Is(err, "PERMISSION_DENIED: is not signed") {
			t.Errorf("%s: Verify() = %v, want a signature error", name, err)
		}
	}
	if _, err := Verify(trusted[:1], d, Sign(key, d)); !errtest.Is(err, "PERMISSION_DENIED: is not signed") {
		t.Errorf("Verify() with an untrusted key = %v, want a signature error", err)
	}
	if _, err := ParsePublicKey(private); !errtest.Is(err, "INVALID_ARGUMENT: invalid ed25519 key") {
		t.Errorf("ParsePublicKey(private key) = %v, want INVALID_ARGUMENT: invalid ed25519 key", err)
	}
}

// FuzzOpen checks that Open does not panic and that accepted bundles round-trip.
func FuzzOpen(f *testing.F) {
	f.Add(pack(f, sample(f)))
	f.Fuzz(func(t *testing.T, raw []byte) {
		b, err := Open(raw)
		if err != nil {
			return
		}
		if encoded := pack(t, b); !bytes.Equal(encoded, raw) {
			t.Errorf("%x\nis packed as\n%x", raw, encoded)
		}
	})
}
