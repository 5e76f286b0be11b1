//go:build e2e

package image

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/containerd/containerd/v2/client"
	"github.com/google/go-cmp/cmp"
	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/zstd"

	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
	"trivet/node/workload/containerd"
	"trivet/test/kit/containerdtest"
	"trivet/test/kit/errtest"
)

const namespace = DefaultNamespace

func sample(name string) containerdtest.Image {
	return containerdtest.Image{Name: name, Files: map[string][]byte{"app": []byte("program of " + name)}, Entrypoint: []string{"/app"}}
}

func gzipBytes(t testing.TB, data []byte) []byte {
	t.Helper()
	var out bytes.Buffer
	w := gzip.NewWriter(&out)
	if _, err := w.Write(data); err != nil {
		t.Fatal(err)
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	return out.Bytes()
}

func TestLoadFormats(t *testing.T) {
	t.Parallel()
	d := containerdtest.Start(t)
	zipped := sample("registry.test/zipped:1")
	layer := zipped.Layer(t)
	for name, files := range map[string][]containerdtest.File{
		"registry.test/docker:1": sample("registry.test/docker:1").Docker(t),
		"registry.test/oci:1":    sample("registry.test/oci:1").OCI(t),
		"registry.test/zipped:1": zipped.Layout(t, gzipBytes(t, layer), "application/vnd.oci.image.layer.v1.tar+gzip", containerdtest.Digest(layer)),
	} {
		archive := containerdtest.Tar(t, files...)
		for _, archive := range [][]byte{archive, gzipBytes(t, archive), zstd.EncodeTo(nil, archive)} {
			got, err := Loader{Address: d.Address}.Load(t.Context(), bytes.NewReader(archive), "")
			if err != nil {
				t.Fatalf("%s: %v", name, err)
			}
			if !slices.Equal(got, []string{name}) {
				t.Errorf("Load(%s): unexpected result %+v", name, got)
			}
		}
		ctx := containerdtest.In(t, namespace)
		i, err := d.Client.GetImage(ctx, name)
		if err != nil {
			t.Fatal(err)
		}
		if err := i.Unpack(ctx, "native"); err != nil {
			t.Errorf("Unpack(%s): %v", name, err)
		}
	}
	for _, object := range d.Inventory(t, namespace) {
		if strings.HasPrefix(object, "lease") || strings.HasPrefix(object, "half") {
			t.Errorf("leaked %s", object)
		}
	}
}

func TestLoadChecksDaemon(t *testing.T) {
	t.Parallel()
	d := containerdtest.Start(t)
	loader := Loader{Address: d.Address, CheckDaemon: func(ctx context.Context, c *client.Client) error {
		return containerd.CheckOwnPod(ctx, c, "node-pod")
	}}
	archive := containerdtest.Tar(t, sample("registry.test/app:1").Docker(t)...)
	_, err := loader.Load(t.Context(), bytes.NewReader(archive), "")
	if err == nil || !strings.Contains(errs.From(err).Hint, "node.containerdSocket") {
		t.Errorf("Load() = %v, want an error whose hint names the chart's value", err)
	}
	if objects := d.Inventory(t, namespace); len(objects) > 0 {
		t.Errorf("the wrong daemon has %v", objects)
	}
}

func TestLoadedImageRuns(t *testing.T) {
	t.Parallel()
	d := containerdtest.Start(t)
	archive := containerdtest.Tar(t, containerdtest.Greeter(t).Docker(t)...)
	if _, err := (Loader{Address: d.Address}).Load(t.Context(), bytes.NewReader(archive), ""); err != nil {
		t.Fatal(err)
	}
	// Run uses the image that was just loaded.
	c := d.Run(t, containerdtest.Spec{Namespace: namespace, ID: "echo"})
	if got := c.Status(t); got != string(client.Running) {
		t.Errorf("container status = %s, want running", got)
	}
}

// failingReader returns err instead of io.EOF.
type failingReader struct {
	io.Reader
	err error
}

func (f failingReader) Read(p []byte) (int, error) {
	n, err := f.Reader.Read(p)
	if errors.Is(err, io.EOF) {
		err = f.err
	}
	return n, err
}

func TestFailedLoadLeavesNoContent(t *testing.T) {
	t.Parallel()
	d := containerdtest.Start(t)
	type options struct {
		name     string
		maxBytes int64
	}
	load := func(r io.Reader, o options) error {
		_, err := Loader{Address: d.Address, maxBytes: o.maxBytes}.Load(t.Context(), r, o.name)
		return err
	}
	existing := sample("registry.test/existing:1")
	if err := load(bytes.NewReader(containerdtest.Tar(t, existing.OCI(t)...)), options{}); err != nil {
		t.Fatal(err)
	}
	before := d.Inventory(t, namespace)

	good := sample("registry.test/existing:1")
	good.Files = map[string][]byte{"app": bytes.Repeat([]byte("another program "), 1<<16)}
	layer := good.Layer(t)
	const plainType = "application/vnd.oci.image.layer.v1.tar"
	const zipType = plainType + "+gzip"
	otherArch := good
	otherArch.Architecture = map[string]string{"amd64": "s390x"}[runtime.GOARCH]
	if otherArch.Architecture == "" {
		otherArch.Architecture = "amd64"
	}
	nameless := good
	nameless.Name = ""
	impostor := good
	impostor.Name = "pause@sha256:" + containerdtest.Digest([]byte("x"))
	docker := good.Docker(t)
	damaged := good.OCI(t)
	damaged[2].Data = append([]byte("x"), damaged[2].Data[1:]...)
	tests := map[string]struct {
		files  []containerdtest.File
		opts   options
		reason string
	}{
		"wrong diff ID":          {good.Layout(t, gzipBytes(t, layer), zipType, containerdtest.Digest([]byte("x"))), options{}, "INVALID_ARGUMENT"},
		"damaged layer":          {damaged, options{}, "INVALID_ARGUMENT: damaged"},
		"missing layer":          {slices.Delete(good.OCI(t), 2, 3), options{}, "INVALID_ARGUMENT"},
		"malformed layer":        {good.Layout(t, []byte("nothing"), plainType, containerdtest.Digest([]byte("nothing"))), options{}, "INVALID_ARGUMENT"},
		"malformed gzip layer":   {good.Layout(t, []byte("\x1f\x8bnothing"), zipType, containerdtest.Digest(layer)), options{}, "INVALID_ARGUMENT"},
		"too large":              {good.OCI(t), options{maxBytes: 1 << 19}, "RESOURCE_EXHAUSTED"},
		"wrong platform":         {otherArch.OCI(t), options{}, "FAILED_PRECONDITION: has no image for"},
		"invalid name":           {nameless.OCI(t), options{name: "No Name"}, "INVALID_ARGUMENT"},
		"foreign digest":         {impostor.OCI(t), options{}, "INVALID_ARGUMENT: but its digest is"},
		"Docker, foreign digest": {impostor.Docker(t), options{}, "INVALID_ARGUMENT: but its digest is"},
		"Docker, missing config": {slices.Delete(slices.Clone(docker), 1, 2), options{}, "INVALID_ARGUMENT"},
		"Docker, wrong config": {
			append([]containerdtest.File{docker[0], {Name: docker[1].Name, Data: good.Config(t, containerdtest.Digest([]byte("x")))}}, docker[2]),
			options{},
			"INVALID_ARGUMENT",
		},
		"no manifest":        {[]containerdtest.File{{Name: "a", Data: layer}}, options{}, "INVALID_ARGUMENT"},
		"malformed manifest": {[]containerdtest.File{{Name: "manifest.json", Data: []byte("{")}}, options{}, "INVALID_ARGUMENT"},
	}
	for _, name := range slices.Sorted(maps.Keys(tests)) {
		tt := tests[name]
		err := load(bytes.NewReader(containerdtest.Tar(t, tt.files...)), tt.opts)
		if e := errs.From(err); e == nil || !errtest.Is(e, tt.reason) || e.Hint == "" {
			t.Errorf("%s: %+v, want %s", name, e, tt.reason)
		}
		if diff := cmp.Diff(before, d.Inventory(t, namespace)); diff != "" {
			t.Fatalf("%s: containerd state changed (-before +after):\n%s", name, diff)
		}
	}

	archive := containerdtest.Tar(t, good.OCI(t)...)
	broken := errors.New("planted: connection lost")
	if err := load(failingReader{bytes.NewReader(archive[:len(archive)/2]), broken}, options{}); !errors.Is(err, broken) {
		t.Errorf("Load(failing reader) = %v, want the read error", err)
	}
	zipped, badChecksum := gzipBytes(t, archive), gzipBytes(t, archive)
	badChecksum[len(badChecksum)-8]++
	for _, tt := range []struct {
		archive []byte
		want    string
	}{
		{nil, "empty"},
		{archive[:100], "truncated"},
		{archive[:len(archive)/2], "truncated"},
		{zipped[:len(zipped)/2], "truncated"},
		{badChecksum, "checksum"},
		{bytes.Repeat([]byte("hello "), 200), "not an image archive"},
		{[]byte("BZh91AY&SY"), "bzip2"},
		{[]byte("\x28\xb5\x2f\xfd\x00\xf8\x00\x00\x00\x00\x00\x00"), "window"},
	} {
		if err := load(bytes.NewReader(tt.archive), options{}); !errtest.Is(err, "INVALID_ARGUMENT: "+tt.want) {
			t.Errorf("Load(%.20q) = %v, want INVALID_ARGUMENT: %s", tt.archive, err, tt.want)
		}
	}
	panicking := &triggerReader{r: bytes.NewReader(archive), at: int64(len(archive) / 2), do: func() { panic(broken) }}
	if err := panics.Catch(func() { _ = load(panicking, options{}) }); !errors.Is(err, broken) {
		t.Errorf("Load(panicking reader) panicked with %v, want %v", err, broken)
	}
	ctx, cancel := context.WithCancel(t.Context())
	halfway := &triggerReader{r: bytes.NewReader(archive), at: int64(len(archive) / 2), do: cancel}
	if _, err := (Loader{Address: d.Address}).Load(ctx, halfway, ""); err == nil {
		t.Error("canceled Load() succeeded, want an error")
	}
	if diff := cmp.Diff(before, d.Inventory(t, namespace)); diff != "" {
		t.Errorf("containerd state changed after interrupted loads (-before +after):\n%s", diff)
	}
}

// triggerReader calls do on each read past the offset at.
type triggerReader struct {
	r  io.Reader
	at int64
	do func()
}

func (t *triggerReader) Read(p []byte) (int, error) {
	n, err := t.r.Read(p[:min(len(p), 4096)])
	t.at -= int64(n)
	if t.at < 0 {
		t.do()
	}
	return n, err
}

func TestBestPlatformIsKept(t *testing.T) {
	t.Parallel()
	d := containerdtest.Start(t)
	const name, indexType = "registry.test/both:1", "application/vnd.oci.image.index.v1+json"
	var blobs []containerdtest.File
	var entries []any
	var best string
	for _, arch := range []string{map[string]string{"amd64": "386", "arm64": "arm"}[runtime.GOARCH], runtime.GOARCH} {
		files := containerdtest.Image{Name: name, Files: map[string][]byte{"app": []byte(arch)}, Architecture: arch}.OCI(t)
		manifest := files[len(files)-1].Data
		entry := containerdtest.Descriptor("application/vnd.oci.image.manifest.v1+json", manifest)
		entry["platform"] = map[string]string{"os": "linux", "architecture": arch}
		entry["annotations"] = map[string]string{"io.containerd.image.name": name}
		blobs, entries, best = append(blobs, files[2:]...), append(entries, entry), containerdtest.Digest(manifest)
	}
	index := func(entries ...any) []byte {
		data, _ := json.Marshal(map[string]any{"schemaVersion": 2, "mediaType": indexType, "manifests": entries})
		return data
	}
	nested := containerdtest.Descriptor(indexType, index(entries...))
	nested["annotations"] = map[string]string{"io.containerd.image.name": name}
	blobs = append(blobs, containerdtest.Blob(index(entries...)), containerdtest.File{Name: "oci-layout", Data: []byte(`{"imageLayoutVersion":"1.0.0"}`)})
	for _, top := range [][]byte{index(nested), index(entries...), index(entries[1], entries[0])} {
		archive := containerdtest.Tar(t, append(blobs, containerdtest.File{Name: "index.json", Data: top})...)
		if got, err := (Loader{Address: d.Address}).Load(t.Context(), bytes.NewReader(archive), ""); err != nil || !slices.Equal(got, []string{name}) {
			t.Fatalf("Load gives %v, %v", got, err)
		}
		ctx := containerdtest.In(t, namespace)
		i, err := d.Client.GetImage(ctx, name)
		if err != nil {
			t.Fatal(err)
		}
		// The manifest is either the image, or the child that its index protects from the garbage collector.
		info, err := d.Client.ContentStore().Info(ctx, i.Target().Digest)
		if kept := fmt.Sprint(info.Digest, info.Labels); err != nil || !strings.Contains(kept, best) {
			t.Errorf("%s keeps %s, %v; want %s", top, kept, err, best)
		}
	}
}
