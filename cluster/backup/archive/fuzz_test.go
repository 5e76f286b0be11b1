package archive

import (
	"archive/tar"
	"bytes"
	"crypto/sha256"
	"errors"
	"testing"
)

// FuzzOpen checks that an archive with valid checksums is either rejected or
// survives a round trip.
func FuzzOpen(f *testing.F) {
	m := newMachine(f)
	raw, meta := writeArchive(f, m)
	encoded, err := encodeMeta(meta)
	if err != nil {
		f.Fatal(err)
	}
	var content bytes.Buffer
	if _, err := m.Snapshot().WriteTo(&content); err != nil {
		f.Fatal(err)
	}
	f.Add(encoded, content.Bytes(), []byte{})
	f.Add(encoded, content.Bytes()[:content.Len()/2], []byte{})
	f.Add([]byte("{}"), []byte{}, []byte{0})
	f.Add([]byte(`{"format":1}`), []byte{1}, raw[:blockSize])
	f.Add([]byte{}, []byte{}, raw)
	f.Fuzz(func(t *testing.T, meta, content, loose []byte) {
		// Try raw input, then input wrapped with valid checksums.
		_, _ = Open(bytes.NewReader(loose))
		var packed bytes.Buffer
		out, hash := tar.NewWriter(&packed), sha256.Sum256(content)
		if err := errors.Join(
			writeFile(out, metaName, meta), writeFile(out, stateName, content), writeFile(out, sumsName, formatSums(meta, hash[:])), out.Close(),
		); err != nil {
			t.Fatal(err)
		}
		a, err := Open(bytes.NewReader(packed.Bytes()))
		if err != nil {
			return
		}
		var rewritten bytes.Buffer
		got, err := Write(&rewritten, a.Snapshot, Origin{Server: a.Meta.Server, Version: a.Meta.Version, At: a.Meta.CreatedAt})
		if err != nil {
			t.Fatalf("Write of an opened archive: %v", err)
		}
		if (got.Digest != a.Meta.Digest && got.Schema == a.Meta.Schema) || got.Revision != a.Meta.Revision {
			t.Errorf("read %+v, written %+v", a.Meta, got)
		}
		if _, err := Open(&rewritten); err != nil {
			t.Errorf("Open after round trip: %v", err)
		}
	})
}
