//go:build linux

package containerdtest

import (
	"archive/tar"
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"maps"
	"runtime"
	"slices"
	"testing"
)

// Image is a single-layer container image.
type Image struct {
	// Name is the reference, with registry and tag.
	Name string
	// Files maps paths to contents. All files are executable.
	Files map[string][]byte
	// Entrypoint and Env are copied to the image configuration.
	Entrypoint, Env []string
	// Architecture defaults to runtime.GOARCH.
	Architecture string
}

// File is an entry of an archive.
type File struct {
	Name string
	Data []byte
}

// Digest returns the SHA-256 of data in hex.
func Digest(data []byte) string {
	sum := sha256.Sum256(data)
	return hex.EncodeToString(sum[:])
}

// Tar returns a tar archive of files.
func Tar(t testing.TB, files ...File) []byte {
	t.Helper()
	var out bytes.Buffer
	w := tar.NewWriter(&out)
	for _, f := range files {
		if err := w.WriteHeader(&tar.Header{Name: f.Name, Mode: 0o755, Size: int64(len(f.Data))}); err != nil {
			t.Fatal(err)
		}
		if _, err := w.Write(f.Data); err != nil {
			t.Fatal(err)
		}
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	return out.Bytes()
}

// Layer returns the image's layer.
func (i Image) Layer(t testing.TB) []byte {
	t.Helper()
	var files []File
	for _, name := range slices.Sorted(maps.Keys(i.Files)) {
		files = append(files, File{name, i.Files[name]})
	}
	return Tar(t, files...)
}

// Config returns the image configuration. diffID is the digest of the uncompressed
// layer.
func (i Image) Config(t testing.TB, diffID string) []byte {
	t.Helper()
	arch := i.Architecture
	if arch == "" {
		arch = runtime.GOARCH
	}
	return encode(t, map[string]any{
		"architecture": arch, "os": "linux",
		"config": map[string]any{"Entrypoint": i.Entrypoint, "Env": i.Env},
		"rootfs": map[string]any{"type": "layers", "diff_ids": []string{"sha256:" + diffID}},
	})
}

// Docker returns the files of a `docker save` archive.
func (i Image) Docker(t testing.TB) []File {
	t.Helper()
	layer := i.Layer(t)
	diffID := Digest(layer)
	config := i.Config(t, diffID)
	name := Digest(config) + ".json"
	return []File{
		{diffID + "/layer.tar", layer},
		{name, config},
		{"manifest.json", encode(t, []map[string]any{
			{"Config": name, "RepoTags": []string{i.Name}, "Layers": []string{diffID + "/layer.tar"}},
		})},
	}
}

// OCI returns the files of an OCI image layout.
func (i Image) OCI(t testing.TB) []File {
	t.Helper()
	layer := i.Layer(t)
	return i.Layout(t, layer, "application/vnd.oci.image.layer.v1.tar", Digest(layer))
}

// Layout returns the files of an OCI image layout that stores layer verbatim.
func (i Image) Layout(t testing.TB, layer []byte, mediaType, diffID string) []File {
	t.Helper()
	config := i.Config(t, diffID)
	manifest := encode(t, map[string]any{
		"schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json",
		"config": Descriptor("application/vnd.oci.image.config.v1+json", config),
		"layers": []any{Descriptor(mediaType, layer)},
	})
	entry := Descriptor("application/vnd.oci.image.manifest.v1+json", manifest)
	entry["annotations"] = map[string]string{"io.containerd.image.name": i.Name}
	return []File{
		{"oci-layout", []byte(`{"imageLayoutVersion":"1.0.0"}`)},
		{"index.json", encode(t, map[string]any{"schemaVersion": 2, "manifests": []any{entry}})},
		Blob(layer), Blob(config), Blob(manifest),
	}
}

// Blob returns the OCI layout file that stores data.
func Blob(data []byte) File { return File{"blobs/sha256/" + Digest(data), data} }

// Descriptor returns an OCI descriptor for data.
func Descriptor(mediaType string, data []byte) map[string]any {
	return map[string]any{"mediaType": mediaType, "digest": fmt.Sprintf("sha256:%s", Digest(data)), "size": len(data)}
}

func encode(t testing.TB, v any) []byte {
	t.Helper()
	data, err := json.Marshal(v)
	if err != nil {
		t.Fatal(err)
	}
	return data
}
