package proof

import (
	"archive/tar"
	"compress/gzip"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"runtime/debug"
	"testing"
	"time"

	"github.com/prometheus/procfs"

	"trivet/node/debug/image"
	"trivet/test/containerdtest"
)

const (
	// imageBytes is the size of the image.
	imageBytes = 1 << 30
	// imageMemory is how much memory its load may take at any moment.
	imageMemory = 64 << 20
)

// TestImageIsLoadedInLittleMemory loads an image that is larger than a node has memory
// for, with a compressed layer, and unpacks it.
func TestImageIsLoadedInLittleMemory(t *testing.T) {
	requireProof(t)
	d := containerdtest.Start(t)
	// Once for its sums, and once more as it is read.
	layer, size := sha256.New(), new(counter)
	if err := writeLayer(size, layer); err != nil {
		t.Fatal(err)
	}
	config := containerdtest.Image{}.Config(t, hex.EncodeToString(layer.Sum(nil)))
	archive, to := io.Pipe()
	written := make(chan error, 1)
	go func() {
		err := writeImage(to, int64(*size), config)
		to.CloseWithError(err)
		written <- err
	}()

	debug.FreeOSMemory()
	forgetPeak(t, os.Getpid())
	before, began := resident(t, os.Getpid()), time.Now()
	reports := 0
	result, err := image.Loader{Address: d.Address}.Load(t.Context(), archive, image.Options{
		Unpack: true, Snapshotter: "native", Progress: func(int64) { reports++ },
	})
	archive.Close()
	if err := <-written; err != nil {
		t.Error(err)
	}
	if err != nil {
		t.Fatal(err)
	}
	peak, err := peakRSS(os.Getpid())
	if err != nil {
		t.Fatal(err)
	}
	grown := peak - before
	if result.Bytes < imageBytes || reports < 2 {
		t.Errorf("%+v after %d reports", result, reports)
	}
	if grown > imageMemory {
		t.Errorf("the load took %d MiB of memory, want at most %d", grown>>20, imageMemory>>20)
	}
	t.Logf("%d MiB were loaded and unpacked in %s with at most %.1f MiB of memory",
		result.Bytes>>20, time.Since(began).Round(100*time.Millisecond), float64(grown)/(1<<20))
}

// counter counts what is written.
type counter int64

func (c *counter) Write(p []byte) (int, error) {
	*c += counter(len(p))
	return len(p), nil
}

// writeLayer writes a layer with one large file, and once more without its compression.
func writeLayer(w, plain io.Writer) error {
	z, err := gzip.NewWriterLevel(w, gzip.NoCompression) // of chance there is none
	if err != nil {
		return err
	}
	files := tar.NewWriter(io.MultiWriter(z, plain))
	if err := files.WriteHeader(&tar.Header{Name: "data", Mode: 0o644, Size: imageBytes}); err != nil {
		return err
	}
	if _, err := io.CopyN(files, rand.NewChaCha8([32]byte{}), imageBytes); err != nil {
		return err
	}
	if err := files.Close(); err != nil {
		return err
	}
	return z.Close()
}

// writeImage writes an archive as `docker save` does, with a layer of that size.
func writeImage(w io.Writer, layer int64, config []byte) error {
	manifest, err := json.Marshal([]map[string]any{
		{"Config": "config.json", "RepoTags": []string{"registry.test/large:1"}, "Layers": []string{"layer.tar"}},
	})
	if err != nil {
		return err
	}
	out := tar.NewWriter(w)
	for _, f := range []struct {
		name  string
		size  int64
		write func() error
	}{
		{"layer.tar", layer, func() error { return writeLayer(out, io.Discard) }},
		{"config.json", int64(len(config)), func() error { _, err := out.Write(config); return err }},
		{"manifest.json", int64(len(manifest)), func() error { _, err := out.Write(manifest); return err }},
	} {
		if err := out.WriteHeader(&tar.Header{Name: f.name, Mode: 0o644, Size: f.size}); err != nil {
			return err
		}
		if err := f.write(); err != nil {
			return fmt.Errorf("write %s: %w", f.name, err)
		}
	}
	return out.Close()
}

// forgetPeak has the kernel measure the peak of a process anew.
func forgetPeak(t *testing.T, pid int) {
	t.Helper()
	if err := os.WriteFile(fmt.Sprintf("/proc/%d/clear_refs", pid), []byte("5"), 0); err != nil {
		t.Fatal(err)
	}
}

func procStatus(pid int) (procfs.ProcStatus, error) {
	p, err := procfs.NewProc(pid)
	if err != nil {
		return procfs.ProcStatus{}, err
	}
	status, err := p.NewStatus()
	if err == nil && status.VmRSS == 0 {
		err = fmt.Errorf("process %d has exited", pid)
	}
	return status, err
}

// peakRSS returns the peak resident set size of a process in bytes.
func peakRSS(pid int) (int, error) {
	status, err := procStatus(pid)
	return int(status.VmHWM), err
}

// resident is the memory that a process has, in bytes.
func resident(t *testing.T, pid int) int {
	t.Helper()
	status, err := procStatus(pid)
	if err != nil {
		t.Fatal(err)
	}
	return int(status.VmRSS)
}
