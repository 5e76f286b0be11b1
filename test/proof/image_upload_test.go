//go:build e2e

package proof

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"trivet/dev/launch"
	"trivet/test/kit/containerdtest"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// clientMemory bounds the total RSS of the CLI while it sends an image. About 40
// MiB of that is its baseline, mostly the executable.
const clientMemory = 96 << 20

// TestImageUploadMemory loads a 1 GiB image through the CLI and a relay, and checks
// the peak memory of every process on the path.
func TestImageUploadMemory(t *testing.T) {
	needs.Proof(t)
	d := containerdtest.Start(t)
	c := harness.StartServers(t)
	c.Containerd, c.Debug = d.Address, true
	c.StartNode(t, 0)
	small := filepath.Join(t.TempDir(), "small.tar")
	if err := os.WriteFile(small, containerdtest.Tar(t, containerdtest.Image{Name: "registry.test/small:1"}.Docker(t)...), 0o600); err != nil {
		t.Fatal(err)
	}
	wait.For(t, waitTimeout, "a small image is loaded", func() error {
		if r := c.Trivet(t, harness.OperatorContext, "debug", "load-image", "--all", small); r.Code != 0 {
			return fmt.Errorf("exit %d: %s%s", r.Code, r.Out, r.Err)
		}
		return nil
	})

	node, err := launch.ReadPIDFile(filepath.Join(c.Dir, harness.NodeName, "debug.pid"))
	if err != nil {
		t.Fatal(err)
	}
	pids := map[string]int{"the node's debug process": node}
	for _, s := range c.Dev.Servers {
		pids[s.Name] = s.PID()
	}
	before := make(map[string]int, len(pids))
	large := writeLargeImage(t)
	for name, pid := range pids {
		resetPeakRSS(t, pid)
		before[name] = currentRSS(t, pid)
	}

	var out bytes.Buffer
	start := time.Now()
	p := harness.Launch(t, harness.Command{
		Name: "load", Path: harness.Binary(t), Env: c.Env(harness.OperatorContext), Stdout: &out,
		Args: []string{"debug", "load-image", "--all", "-o", "jsonl", large},
	})
	client := 0
	for tick := time.NewTicker(20 * time.Millisecond); p.Running(); <-tick.C {
		if n, err := peakRSS(p.PID()); err == nil {
			client = n
		}
	}
	elapsed := time.Since(start)
	if code, err := p.Wait(t.Context()); code != 0 || err != nil {
		t.Fatalf("exit %d, %v: %s%s", code, err, out.String(), p.Stderr())
	}
	if !strings.Contains(out.String(), "registry.test/large:1") {
		t.Errorf("the result does not name the image: %s", &out)
	}
	t.Logf("uploaded %d MiB in %s", imageBytes>>20, elapsed.Round(100*time.Millisecond))
	t.Logf("client peak RSS: %.1f MiB", float64(client)/(1<<20))
	if client == 0 || client > clientMemory {
		t.Errorf("client peak RSS = %d MiB, want at most %d", client>>20, clientMemory>>20)
	}
	for name, pid := range pids {
		peak, err := peakRSS(pid)
		if err != nil {
			t.Fatal(err)
		}
		t.Logf("%s: peak RSS %.1f MiB above its initial %.1f MiB", name, float64(peak-before[name])/(1<<20), float64(before[name])/(1<<20))
		if peak-before[name] > imageMemory {
			t.Errorf("%s grew by %d MiB, want at most %d", name, (peak-before[name])>>20, imageMemory>>20)
		}
	}
}

// writeLargeImage writes an image archive of about imageBytes and returns its path.
func writeLargeImage(t *testing.T) (path string) {
	t.Helper()
	layer, size := sha256.New(), new(countingWriter)
	if err := writeLayer(size, layer); err != nil {
		t.Fatal(err)
	}
	path = filepath.Join(t.TempDir(), "large.tar")
	f, err := os.Create(path)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if err := writeImage(f, int64(*size), containerdtest.Image{}.Config(t, hex.EncodeToString(layer.Sum(nil)))); err != nil {
		t.Fatal(err)
	}
	return path
}
