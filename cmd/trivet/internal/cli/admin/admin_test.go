package admin

import (
	"archive/tar"
	"compress/gzip"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"trivet/cmd/trivet/internal/cli/clitest"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

func TestMain(m *testing.M) { clitest.Main(m) }

// unpack returns the contents of a .tar.gz archive by file name.
func unpack(t *testing.T, path string) map[string]string {
	t.Helper()
	f, err := os.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	zr, err := gzip.NewReader(f)
	if err != nil {
		t.Fatal(err)
	}
	out := map[string]string{}
	for tr := tar.NewReader(zr); ; {
		h, err := tr.Next()
		if errors.Is(err, io.EOF) {
			return out
		}
		if err != nil {
			t.Fatal(err)
		}
		b, err := io.ReadAll(tr)
		if err != nil {
			t.Fatal(err)
		}
		out[h.Name] = string(b)
	}
}

func TestBundleContents(t *testing.T) {
	fx := clitest.New(t, 2, NewCommand)
	fx.Manager.Populate(clitest.Epoch)
	fx.Manager.Change(func() {
		fx.Manager.Support = []*operatorv1.CollectResponse{
			{Name: "log.jsonl", Data: []byte("first ")}, {Name: "log.jsonl", Data: []byte("second")}, {Name: "heap.pprof", Data: []byte("h")},
		}
	})
	path := filepath.Join(t.TempDir(), "b.tar.gz")
	if _, stderr, code := fx.Run("admin", "bundle", path, "--context", "shop-operator"); code != 0 {
		t.Fatalf("exit %d: %s", code, stderr)
	}
	got := unpack(t, path)
	var names []string
	for name := range got {
		names = append(names, name)
	}
	slices.Sort(names)
	want := "trivet-bundle/doctor.json trivet-bundle/s1/heap.pprof trivet-bundle/s1/log.jsonl " +
		"trivet-bundle/s2/heap.pprof trivet-bundle/s2/log.jsonl trivet-bundle/version.txt"
	if strings.Join(names, " ") != want || got["trivet-bundle/s1/log.jsonl"] != "first second" {
		t.Errorf("files %v, log %q", names, got["trivet-bundle/s1/log.jsonl"])
	}
	// An existing archive is never overwritten.
	if _, stderr, code := fx.Run("admin", "bundle", path, "--context", "shop-operator"); code == 0 || !strings.Contains(stderr, "already exists") {
		t.Errorf("existing file: exit %d, %s", code, stderr)
	}
}

func TestBundleRejectsPathTraversal(t *testing.T) {
	for _, name := range []string{"../evil", "/etc/evil", "a/b", ".."} {
		fx := clitest.New(t, 1, NewCommand)
		fx.Manager.Populate(clitest.Epoch)
		fx.Manager.Change(func() {
			fx.Manager.Support = []*operatorv1.CollectResponse{{Name: "log.jsonl", Data: []byte("x")}, {Name: name, Data: []byte("x")}}
		})
		path := filepath.Join(t.TempDir(), "b.tar.gz")
		_, stderr, code := fx.Run("admin", "bundle", path, "--context", "shop-operator")
		if code != 1 || !strings.Contains(stderr, "sent invalid file name") {
			t.Fatalf("%q: exit %d, %s", name, code, stderr)
		}
		for file := range unpack(t, path) {
			if strings.Contains(file, "evil") || strings.Contains(file, "..") {
				t.Errorf("unsafe name %q was archived as %q", name, file)
			}
		}
	}
}
