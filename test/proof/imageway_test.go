package proof

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"trivet/internal/launch"
	"trivet/test/containerdtest"
	"trivet/test/harness"
	"trivet/test/wait"
)

// clientMemory is what the whole process of a command may take that sends an image: it
// has about 40 MiB before it does anything, most of that its program.
const clientMemory = 96 << 20

// TestImageTakesLittleMemoryOnItsWay loads an image of 1 GiB as a user does, through the
// servers, and looks at each process that it passes.
func TestImageTakesLittleMemoryOnItsWay(t *testing.T) {
	requireProof(t)
	d := containerdtest.Start(t)
	c := harness.StartServers(t)
	c.Containerd, c.Debug = d.Address, true
	c.StartNode(t, 0)
	small := filepath.Join(t.TempDir(), "small.tar")
	if err := os.WriteFile(small, containerdtest.Tar(t, containerdtest.Image{Name: "registry.test/small:1"}.Docker(t)...), 0o600); err != nil {
		t.Fatal(err)
	}
	wait.For(t, waitTimeout, "the node takes an image", func() error {
		if r := c.Trivet(t, harness.OperatorContext, "debug", "load-image", "--all-nodes", small); r.Code != 0 {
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
	large := largeImage(t)
	for name, pid := range pids {
		forgetPeak(t, pid)
		before[name] = resident(t, pid)
	}

	var out bytes.Buffer
	began := time.Now()
	p := harness.Launch(t, harness.Command{
		Name: "load", Path: harness.Binary(t), Env: c.Env(harness.OperatorContext), Stdout: &out,
		Args: []string{"debug", "load-image", "--all-nodes", "-o", "jsonl", large},
	})
	client := 0
	for tick := time.NewTicker(20 * time.Millisecond); p.Running(); <-tick.C {
		if n, err := peakRSS(p.PID()); err == nil {
			client = n
		}
	}
	took := time.Since(began)
	if code, err := p.Wait(t.Context()); code != 0 || err != nil {
		t.Fatalf("exit %d, %v: %s%s", code, err, out.String(), p.Stderr())
	}
	wantEvents(t, out.String())
	t.Logf("%d MiB went to the node in %s", imageBytes>>20, took.Round(100*time.Millisecond))
	t.Logf("the client had at most %.1f MiB in all", float64(client)/(1<<20))
	if client == 0 || client > clientMemory {
		t.Errorf("the client had %d MiB, want at most %d", client>>20, clientMemory>>20)
	}
	for name, pid := range pids {
		peak, err := peakRSS(pid)
		if err != nil {
			t.Fatal(err)
		}
		t.Logf("%s: at most %.1f MiB more than the %.1f before", name, float64(peak-before[name])/(1<<20), float64(before[name])/(1<<20))
		if peak-before[name] > imageMemory {
			t.Errorf("%s took %d MiB, want at most %d", name, (peak-before[name])>>20, imageMemory>>20)
		}
	}
}

// largeImage writes the archive of an image of imageBytes.
func largeImage(t *testing.T) (path string) {
	t.Helper()
	layer, size := sha256.New(), new(counter)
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

// wantEvents wants the command to have said how far it was, with rising numbers, and what
// has been loaded.
func wantEvents(t *testing.T, out string) {
	t.Helper()
	progress, last, loaded := 0, int64(0), false
	for line := range strings.Lines(out) {
		var e struct {
			Event  string
			Bytes  int64
			Images []string
		}
		if err := json.Unmarshal([]byte(line), &e); err != nil {
			t.Fatalf("%s: %v", line, err)
		}
		if e.Bytes < last {
			t.Errorf("%d bytes after %d", e.Bytes, last)
		}
		last = e.Bytes
		switch e.Event {
		case "progress":
			progress++
		case "loaded":
			loaded = strings.Join(e.Images, " ") == "registry.test/large:1"
		}
	}
	if progress < 2 || last < imageBytes || !loaded {
		t.Errorf("it said:\n%s", out)
	}
}
