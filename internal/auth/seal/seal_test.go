package seal

import (
	"bytes"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"trivet/internal/errs"
	"trivet/test/kit/errtest"
)

func newKeyring(t *testing.T) *Keyring {
	t.Helper()
	r, err := New()
	if err != nil {
		t.Fatal(err)
	}
	return r
}

func TestSealOpen(t *testing.T) {
	t.Parallel()
	r := newKeyring(t)
	for _, text := range []string{"", "x", strings.Repeat("secret ", 1000)} {
		sealed := r.Seal("intercept/1", []byte(text))
		if len(sealed) != len(text)+Overhead {
			t.Errorf("%d bytes became %d, want %d more", len(text), len(sealed), Overhead)
		}
		if len(text) > 3 && bytes.Contains(sealed, []byte(text[:6])) {
			t.Error("ciphertext contains the plaintext")
		}
		got, err := r.Open("intercept/1", sealed)
		if err != nil || string(got) != text {
			t.Errorf("got %q, %v", got, err)
		}
		if _, err := r.Open("intercept/2", sealed); !errtest.Is(err, "DATA_LOSS: open sealed data") {
			t.Errorf("Open() with another context = %v, want %s", err, "DATA_LOSS: open sealed data")
		}
	}
}

func TestSealingIsDeterministic(t *testing.T) {
	t.Parallel()
	r := newKeyring(t)
	decoded, err := Decode(r.Encode())
	if err != nil {
		t.Fatal(err)
	}
	a, b := r.Seal("c", []byte("text")), decoded.Seal("c", []byte("text"))
	if !bytes.Equal(a, b) {
		t.Error("equal input gave different bytes")
	}
	// The boundary between context and plaintext must affect the nonce.
	seen := map[string]string{}
	for _, in := range [][2]string{{"c", "text"}, {"ct", "ext"}, {"", "ctext"}, {"d", "text"}, {"c", "texu"}} {
		out := string(r.Seal(in[0], []byte(in[1]))[:headerLen])
		if other, ok := seen[out]; ok {
			t.Errorf("%q and %q share a nonce", in, other)
		}
		seen[out] = in[0] + "|" + in[1]
	}
}

func TestOpenDetectsTampering(t *testing.T) {
	t.Parallel()
	r := newKeyring(t)
	sealed := r.Seal("c", []byte("text"))
	for i := range sealed {
		for bit := range 8 {
			bad := bytes.Clone(sealed)
			bad[i] ^= 1 << bit
			if _, err := r.Open("c", bad); err == nil {
				t.Fatalf("Open() succeeded with byte %d bit %d flipped", i, bit)
			}
		}
	}
	for n := range sealed {
		if _, err := r.Open("c", sealed[:n]); err == nil {
			t.Fatalf("Open() succeeded after truncation to %d bytes", n)
		}
	}
}

func TestRotation(t *testing.T) {
	t.Parallel()
	old := newKeyring(t)
	before := old.Seal("c", []byte("text"))
	secret := NewSecret()
	next, err := old.With(secret)
	if err != nil {
		t.Fatal(err)
	}
	if got, err := next.Open("c", before); err != nil || string(got) != "text" {
		t.Errorf("Open() after rotation = %q, %v", got, err)
	}
	after := next.Seal("c", []byte("text"))
	if id, err := KeyID(after); err != nil || id != next.Active() || id == old.Active() {
		t.Errorf("sealed with %s, %v; the newest is %s", id, err, next.Active())
	}
	if _, err := old.Open("c", after); !errtest.Is(err, "FAILED_PRECONDITION: has no seal key") || errs.From(err).Hint == "" {
		t.Errorf("a server without the key: %v, want %s with a hint", err, "FAILED_PRECONDITION: has no seal key")
	}
	if !bytes.Equal(old.Digest([]byte("x")), next.Digest([]byte("x"))) {
		t.Error("the digest changed with the key")
	}
	reverted, err := next.Use(old.Active())
	if err != nil || reverted.Active() != old.Active() || len(reverted.IDs()) != 2 {
		t.Errorf("Use() = %v, %v; want the old key active", reverted, err)
	}
	if _, err := next.Use("0123456789abcdef"); !errtest.Is(err, "FAILED_PRECONDITION: has no seal key") {
		t.Errorf("unexpected error value: %v", err)
	}
}

func TestFile(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	if _, err := Load(dir); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("unexpected error value: %v", err)
	}
	r := newKeyring(t)
	for range 2 { // the second Save overwrites
		if err := r.Save(dir); err != nil {
			t.Fatal(err)
		}
	}
	info, err := os.Stat(filepath.Join(dir, FileName))
	if err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("mode %v, %v", info.Mode(), err)
	}
	got, err := Load(dir)
	if err != nil || got.Active() != r.Active() {
		t.Errorf("got %v, %v", got, err)
	}
	if left, err := filepath.Glob(filepath.Join(dir, ".*")); err != nil || len(left) > 0 {
		t.Errorf("left behind: %v, %v", left, err)
	}
}

func TestDecodeErrors(t *testing.T) {
	t.Parallel()
	good := newKeyring(t)
	other := newKeyring(t)
	for name, text := range map[string]string{
		"empty":     "",
		"comments":  "# nothing\n\n",
		"not a key": "abc def\n",
		"short":     good.Active() + " AAAA\n",
		"wrong id":  strings.Replace(string(good.Encode()), good.Active(), other.Active(), 1),
	} {
		_, err := Decode([]byte(text))
		if !errtest.Is(err, "FAILED_PRECONDITION: keyring") {
			t.Errorf("%s: %v, want %s", name, err, "FAILED_PRECONDITION: keyring")
		}
	}
}

func FuzzOpen(f *testing.F) {
	r, err := New()
	if err != nil {
		f.Fatal(err)
	}
	f.Add("c", []byte("text"))
	f.Add("", []byte{})
	f.Fuzz(func(t *testing.T, context string, data []byte) {
		if _, err := r.Open(context, data); err == nil {
			t.Error("Open() accepted forged data")
		}
		got, err := r.Open(context, r.Seal(context, data))
		if err != nil || !bytes.Equal(got, data) {
			t.Errorf("got %x, %v", got, err)
		}
	})
}
