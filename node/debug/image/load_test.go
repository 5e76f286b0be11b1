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
	"trivet/test/containerdtest"
)

const namespace = "test"

func sample(name string) containerdtest.Image {
	return containerdtest.Image{Name: name, Files: map[string][]byte{"app": []byte("program of " + name)}, Entrypoint: []string{"/app"}}
}

func zip(t testing.TB, data []byte) []byte {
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

func TestImagesOfAllFormsAreLoaded(t *testing.T) {
	t.Parallel()
	d := containerdtest.Start(t)
	zipped := sample("registry.test/zipped:1")
	layer := zipped.Layer(t)
	for name, files := range map[string][]containerdtest.File{
		"registry.test/docker:1": sample("registry.test/docker:1").Docker(t),
		"registry.test/oci:1":    sample("registry.test/oci:1").OCI(t),
		"registry.test/zipped:1": zipped.Layout(t, zip(t, layer), "application/vnd.oci.image.layer.v1.tar+gzip", containerdtest.Digest(layer)),
	} {
		archive := containerdtest.Tar(t, files...)
		for _, archive := range [][]byte{archive, zip(t, archive)} {
			var read int64
			got, err := Loader{d.Address}.Load(t.Context(), bytes.NewReader(archive), Options{
				Namespace: namespace, Unpack: true, Snapshotter: "native", Progress: func(n int64) { read = n },
			})
			if err != nil {
				t.Fatalf("%s: %v", name, err)
			}
			if len(got.Images) != 1 || got.Images[0].Name != name || got.Bytes != int64(len(archive)) || read != got.Bytes {
				t.Errorf("%s: result is %+v, progress %d", name, got, read)
			}
		}
		ctx := containerdtest.In(t, namespace)
		i, err := d.Client.GetImage(ctx, name)
		if err != nil {
			t.Fatal(err)
		}
		if ready, err := i.IsUnpacked(ctx, "native"); err != nil || !ready {
			t.Errorf("%s is not ready to run: %v, %v", name, ready, err)
		}
	}
	for _, what := range d.Inventory(t, namespace) {
		if strings.HasPrefix(what, "lease") || strings.HasPrefix(what, "half") {
			t.Errorf("left behind: %s", what)
		}
	}
}

func TestLoadedImageRuns(t *testing.T) {
	t.Parallel()
	d := containerdtest.Start(t)
	archive := containerdtest.Tar(t, containerdtest.Greeter(t).Docker(t)...)
	if _, err := (Loader{d.Address}).Load(t.Context(), bytes.NewReader(archive), Options{
		Namespace: namespace, Unpack: true, Snapshotter: "native",
	}); err != nil {
		t.Fatal(err)
	}
	// It takes the image that is there.
	c := d.Run(t, containerdtest.Spec{Namespace: namespace, ID: "echo"})
	if got := c.Status(t); got != string(client.Running) {
		t.Errorf("the container is %s", got)
	}
}

// sparse is a layer with a file that is 64 GiB long and has nothing in it. No writer of
// archives makes one, so that a header is changed.
func sparse(t testing.TB) []byte {
	t.Helper()
	layer := entry(t, tar.Header{Name: "a", Format: tar.FormatGNU}, "")
	layer[156] = tar.TypeGNUSparse
	copy(layer[483:], "777777777777") // the file's size
	copy(layer[148:156], "        ")  // the sum is made with itself blank
	sum := 0
	for _, b := range layer[:512] {
		sum += int(b)
	}
	copy(layer[148:], fmt.Sprintf("%06o\x00 ", sum))
	return layer
}

// interrupted ends with an error of its own.
type interrupted struct {
	io.Reader
	err error
}

func (i interrupted) Read(p []byte) (int, error) {
	n, err := i.Reader.Read(p)
	if errors.Is(err, io.EOF) {
		err = i.err
	}
	return n, err
}

func TestRefusedArchivesLeaveNothing(t *testing.T) {
	t.Parallel()
	d := containerdtest.Start(t)
	load := func(r io.Reader, o Options) error {
		o.Namespace = namespace
		_, err := Loader{d.Address}.Load(t.Context(), r, o)
		return err
	}
	there := sample("registry.test/there:1")
	if err := load(bytes.NewReader(containerdtest.Tar(t, there.OCI(t)...)), Options{}); err != nil {
		t.Fatal(err)
	}
	before := d.Inventory(t, namespace)

	good := sample("registry.test/there:1")
	good.Files = map[string][]byte{"app": bytes.Repeat([]byte("another program "), 1<<16)}
	layer := good.Layer(t)
	const plainType = "application/vnd.oci.image.layer.v1.tar"
	const zipType = plainType + "+gzip"
	elsewhere := good
	elsewhere.Architecture = map[string]string{"amd64": "s390x"}[runtime.GOARCH]
	if elsewhere.Architecture == "" {
		elsewhere.Architecture = "amd64"
	}
	nameless := good
	nameless.Name = ""
	docker := good.Docker(t)
	tests := map[string]struct {
		files  []containerdtest.File
		opts   Options
		reason string
	}{
		"a layer is another one":  {good.Layout(t, zip(t, layer), zipType, containerdtest.Digest([]byte("x"))), Options{}, ReasonInvalid},
		"a layer is missing":      {slices.Delete(good.OCI(t), 2, 3), Options{}, ReasonInvalid},
		"a plain layer is none":   {good.Layout(t, []byte("nothing"), plainType, containerdtest.Digest([]byte("nothing"))), Options{}, ReasonInvalid},
		"a sparse file":           {good.Layout(t, sparse(t), plainType, containerdtest.Digest(sparse(t))), Options{}, ReasonTooLarge},
		"a sparse file, zipped":   {good.Layout(t, zip(t, sparse(t)), zipType, containerdtest.Digest(sparse(t))), Options{}, ReasonTooLarge},
		"a layer is no archive":   {good.Layout(t, []byte("\x1f\x8bnothing"), zipType, containerdtest.Digest(layer)), Options{}, ReasonInvalid},
		"a bomb as layer":         {good.Layout(t, zip(t, make([]byte, 8<<20)), zipType, containerdtest.Digest(layer)), Options{MaxBytes: 4 << 20}, ReasonTooLarge},
		"too large":               {good.OCI(t), Options{MaxBytes: 1 << 19}, ReasonTooLarge},
		"for other machines":      {elsewhere.OCI(t), Options{}, ReasonPlatform},
		"without a name":          {nameless.OCI(t), Options{}, ReasonInvalid},
		"Docker's without config": {slices.Delete(slices.Clone(docker), 1, 2), Options{}, ReasonInvalid},
		"Docker's, other config":  {append([]containerdtest.File{docker[0], {Name: docker[1].Name, Data: good.Config(t, containerdtest.Digest([]byte("x")))}}, docker[2]), Options{}, ReasonInvalid},
		"only files":              {[]containerdtest.File{{Name: "a", Data: layer}}, Options{}, ReasonInvalid},
		"a manifest that is none": {[]containerdtest.File{{Name: "manifest.json", Data: []byte("{")}}, Options{}, ReasonInvalid},
	}
	for _, name := range slices.Sorted(maps.Keys(tests)) {
		tt := tests[name]
		err := load(bytes.NewReader(containerdtest.Tar(t, tt.files...)), tt.opts)
		if e := errs.From(err); e == nil || e.Reason != tt.reason || e.Hint == "" {
			t.Errorf("%s: %+v, want %s", name, e, tt.reason)
		}
		if diff := cmp.Diff(before, d.Inventory(t, namespace)); diff != "" {
			t.Fatalf("%s: something is left or gone (-before +after):\n%s", name, diff)
		}
	}

	archive := containerdtest.Tar(t, good.OCI(t)...)
	broken := errors.New("the connection is gone")
	if err := load(interrupted{bytes.NewReader(archive[:len(archive)/2]), broken}, Options{}); !errors.Is(err, broken) {
		t.Errorf("a reader that fails: %v", err)
	}
	if err := load(bytes.NewReader(archive[:len(archive)/2]), Options{}); errs.Reason(err) != ReasonInvalid {
		t.Errorf("half an archive: %v", err)
	}
	// The archive is read on a helper goroutine, whose panic must reach the caller.
	panicking := &trigger{r: bytes.NewReader(archive), at: int64(len(archive) / 2), do: func() { panic(broken) }}
	if err := actor.Catch(func() { _ = load(panicking, Options{}) }); !errors.Is(err, broken) {
		t.Errorf("Load(panicking reader) panicked with %v, want %v", err, broken)
	}
	ctx, cancel := context.WithCancel(t.Context())
	halfway := &trigger{r: bytes.NewReader(archive), at: int64(len(archive) / 2), do: cancel}
	if _, err := (Loader{d.Address}).Load(ctx, halfway, Options{Namespace: namespace}); err == nil {
		t.Error("a load went on whose context had ended")
	}
	if diff := cmp.Diff(before, d.Inventory(t, namespace)); diff != "" {
		t.Errorf("something is left or gone after an interruption (-before +after):\n%s", diff)
	}
}

// trigger does something when so much has been read.
type trigger struct {
	r  io.Reader
	at int64
	do func()
}

func (g *trigger) Read(p []byte) (int, error) {
	n, err := g.r.Read(p[:min(len(p), 4096)])
	if g.at -= int64(n); g.at < 0 {
		g.do()
	}
	return n, err
}

func TestNobodyIsAtTheSocket(t *testing.T) {
	t.Parallel()
	_, err := Loader{t.TempDir() + "/c.sock"}.Load(t.Context(), bytes.NewReader(nil), Options{})
	if e := errs.From(err); e == nil || e.Reason != ReasonStore || e.Hint == "" {
		t.Errorf("error is %+v", e)
	}
}
