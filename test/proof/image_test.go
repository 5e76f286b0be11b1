//go:build e2e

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
	"trivet/test/kit/containerdtest"
	"trivet/test/kit/needs"
)

const (
	// imageBytes is the size of the image.
	imageBytes = 1 << 30
	// imageMemory is the peak memory growth allowed while loading it.
	imageMemory = 64 << 20
)

// TestImageLoaderMemory checks that loading and unpacking a large gzipped image
// uses bounded memory.
func TestImageLoaderMemory(t *testing.T) {
	needs.Proof(t)
	d := containerdtest.Start(t)
	// Generate the layer twice, first for its digest and size, to avoid storing it.
	layer, size := sha256.New(), new(countingWriter)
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
	resetPeakRSS(t, os.Getpid())
	before, start := currentRSS(t, os.Getpid()), time.Now()
	_, err := image.Loader{Address: d.Address}.Load(t.Context(), archive, "")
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
	if grown > imageMemory {
		t.Errorf("the load took %d MiB of memory, want at most %d", grown>>20, imageMemory>>20)
	}
	t.Logf("loaded and unpacked %d MiB in %s; peak memory growth %.1f MiB",
		int64(*size)>>20, time.Since(start).Round(100*time.Millisecond), float64(grown)/(1<<20))
}

// countingWriter counts the bytes written to it.
type countingWriter int64

func (c *countingWriter) Write(p []byte) (int, error) {
	*c += countingWriter(len(p))
	return len(p), nil
}

// writeLayer writes a layer with one large file: gzipped to w and uncompressed to
// plain.
func writeLayer(w, plain io.Writer) error {
	z, err := gzip.NewWriterLevel(w, gzip.NoCompression) // random data does not compress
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

// writeImage writes a "docker save" archive with one layer of the given size.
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

// resetPeakRSS resets the peak resident set size of a process.
func resetPeakRSS(t *testing.T, pid int) {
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

// currentRSS returns the resident set size of a process in bytes.
func currentRSS(t *testing.T, pid int) int {
	t.Helper()
	status, err := procStatus(pid)
	if err != nil {
		t.Fatal(err)
	}
	return int(status.VmRSS)
}
