//go:build e2e

package image

import (
	"archive/tar"
	"bytes"
	"context"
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

	"trivet/internal/actor"
	"trivet/internal/errs"
	"trivet/node/workload/containerd"
	"trivet/test/kit/containerdtest"
	"trivet/test/kit/errtest"
)

const namespace = "test"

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
		for _, archive := range [][]byte{archive, gzipBytes(t, archive)} {
			got, err := Loader{Address: d.Address}.Load(t.Context(), bytes.NewReader(archive), Options{
				Namespace: namespace,
			})
			if err != nil {
				t.Fatalf("%s: %v", name, err)
			}
			if len(got.Images) != 1 || got.Images[0] != name || got.Bytes != int64(len(archive)) {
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
	_, err := loader.Load(t.Context(), bytes.NewReader(archive), Options{Namespace: namespace})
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
	if _, err := (Loader{Address: d.Address}).Load(t.Context(), bytes.NewReader(archive), Options{
		Namespace: namespace,
	}); err != nil {
		t.Fatal(err)
	}
	// Run uses the image that was just loaded.
	c := d.Run(t, containerdtest.Spec{Namespace: namespace, ID: "echo"})
	if got := c.Status(t); got != string(client.Running) {
		t.Errorf("container status = %s, want running", got)
	}
}

// sparseLayer returns a layer with an empty 64 GiB sparse file. It patches the
// header because archive/tar cannot write one.
func sparseLayer(t testing.TB) []byte {
	t.Helper()
	layer := tarEntry(t, tar.Header{Name: "a", Format: tar.FormatGNU}, "")
	layer[156] = tar.TypeGNUSparse
	copy(layer[483:], "777777777777") // the file's size
	copy(layer[148:156], "        ")  // the checksum field counts as spaces
	sum := 0
	for _, b := range layer[:512] {
		sum += int(b)
	}
	copy(layer[148:], fmt.Sprintf("%06o\x00 ", sum))
	return layer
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
	load := func(r io.Reader, o Options) error {
		o.Namespace = namespace
		_, err := Loader{Address: d.Address}.Load(t.Context(), r, o)
		return err
	}
	existing := sample("registry.test/existing:1")
	if err := load(bytes.NewReader(containerdtest.Tar(t, existing.OCI(t)...)), Options{}); err != nil {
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
	docker := good.Docker(t)
	tests := map[string]struct {
		files  []containerdtest.File
		opts   Options
		reason string
	}{
		"wrong diff ID":          {good.Layout(t, gzipBytes(t, layer), zipType, containerdtest.Digest([]byte("x"))), Options{}, "INVALID_ARGUMENT"},
		"missing layer":          {slices.Delete(good.OCI(t), 2, 3), Options{}, "INVALID_ARGUMENT"},
		"malformed layer":        {good.Layout(t, []byte("nothing"), plainType, containerdtest.Digest([]byte("nothing"))), Options{}, "INVALID_ARGUMENT"},
		"sparse file":            {good.Layout(t, sparseLayer(t), plainType, containerdtest.Digest(sparseLayer(t))), Options{}, "RESOURCE_EXHAUSTED"},
		"gzipped sparse file":    {good.Layout(t, gzipBytes(t, sparseLayer(t)), zipType, containerdtest.Digest(sparseLayer(t))), Options{}, "RESOURCE_EXHAUSTED"},
		"malformed gzip layer":   {good.Layout(t, []byte("\x1f\x8bnothing"), zipType, containerdtest.Digest(layer)), Options{}, "INVALID_ARGUMENT"},
		"decompression bomb":     {good.Layout(t, gzipBytes(t, make([]byte, 8<<20)), zipType, containerdtest.Digest(layer)), Options{MaxBytes: 4 << 20}, "RESOURCE_EXHAUSTED"},
		"too large":              {good.OCI(t), Options{MaxBytes: 1 << 19}, "RESOURCE_EXHAUSTED"},
		"wrong platform":         {otherArch.OCI(t), Options{}, "FAILED_PRECONDITION: has no image for"},
		"invalid name":           {nameless.OCI(t), Options{Name: "No Name"}, "INVALID_ARGUMENT"},
		"Docker, missing config": {slices.Delete(slices.Clone(docker), 1, 2), Options{}, "INVALID_ARGUMENT"},
		"Docker, wrong config":   {append([]containerdtest.File{docker[0], {Name: docker[1].Name, Data: good.Config(t, containerdtest.Digest([]byte("x")))}}, docker[2]), Options{}, "INVALID_ARGUMENT"},
		"no manifest":            {[]containerdtest.File{{Name: "a", Data: layer}}, Options{}, "INVALID_ARGUMENT"},
		"malformed manifest":     {[]containerdtest.File{{Name: "manifest.json", Data: []byte("{")}}, Options{}, "INVALID_ARGUMENT"},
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
	broken := errors.New("connection lost")
	if err := load(failingReader{bytes.NewReader(archive[:len(archive)/2]), broken}, Options{}); !errors.Is(err, broken) {
		t.Errorf("Load(failing reader) = %v, want the read error", err)
	}
	if err := load(bytes.NewReader(archive[:len(archive)/2]), Options{}); errs.Reason(err) != "INVALID_ARGUMENT" {
		t.Errorf("Load(truncated archive) = %v, want INVALID_ARGUMENT", err)
	}
	// The archive is read on a helper goroutine, whose panic must reach the caller.
	panicking := &triggerReader{r: bytes.NewReader(archive), at: int64(len(archive) / 2), do: func() { panic(broken) }}
	if err := actor.Catch(func() { _ = load(panicking, Options{}) }); !errors.Is(err, broken) {
		t.Errorf("Load(panicking reader) panicked with %v, want %v", err, broken)
	}
	ctx, cancel := context.WithCancel(t.Context())
	halfway := &triggerReader{r: bytes.NewReader(archive), at: int64(len(archive) / 2), do: cancel}
	if _, err := (Loader{Address: d.Address}).Load(ctx, halfway, Options{Namespace: namespace}); err == nil {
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
