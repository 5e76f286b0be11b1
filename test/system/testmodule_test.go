//go:build e2e

package system

import (
	"bytes"
	"crypto/rand"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"trivet/internal/module/modbundle"
	"trivet/modules"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// A testModule is a copy of exec-snoop whose eBPF program has a unique name, so that
// the kernel shows which version is loaded regardless of other tests.
type testModule struct {
	name    string
	program string
	bundle  *modbundle.Bundle
}

func newTestModule(t *testing.T, name, version string) *testModule {
	t.Helper()
	bundle, err := modules.Bundle("exec-snoop")
	if err != nil {
		t.Fatal(err)
	}
	// A name of the same length keeps the offsets in the ELF file valid.
	const original = "on_exec"
	program := "t" + randomName(len(original)-1)
	manifest := strings.NewReplacer("exec-snoop", name, "1.0.0", version, original, program)
	bundle.Source = []byte(manifest.Replace(string(bundle.Source)))
	for arch, object := range bundle.Objects {
		bundle.Objects[arch] = bytes.ReplaceAll(object, []byte(original), []byte(program))
	}
	return &testModule{name: name, program: program, bundle: bundle}
}

// randomName returns n random lowercase letters and digits.
func randomName(n int) string { return strings.ToLower(rand.Text()[:n]) }

// writeBundle writes the module to a temporary file and returns its path.
func (m *testModule) writeBundle(t *testing.T) string {
	t.Helper()
	data, err := m.bundle.Pack()
	if err != nil {
		t.Fatal(err)
	}
	path := filepath.Join(t.TempDir(), m.name+".trivet")
	if err := os.WriteFile(path, data, 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// deploy deploys the module and checks that it is loaded when the command returns.
func (m *testModule) deploy(t *testing.T, c *harness.Cluster) {
	t.Helper()
	c.MustRun(t, "module", "deploy", m.writeBundle(t), "--bake", "0")
	m.wantLoaded(t)
}

func (m *testModule) undeploy(t *testing.T, c *harness.Cluster) {
	t.Helper()
	c.MustRun(t, "module", "delete", m.name)
	m.awaitUnloaded(t)
}

func (m *testModule) wantLoaded(t *testing.T) {
	t.Helper()
	requireNoError(t, m.checkLoaded(t))
}

func (m *testModule) checkLoaded(t *testing.T) error {
	if countBPFPrograms(t, m.program) == 0 {
		return fmt.Errorf("module %s: program %s is not loaded", m.name, m.program)
	}
	return nil
}

// awaitUnloaded polls because the kernel frees programs after an RCU grace period.
func (m *testModule) awaitUnloaded(t *testing.T) {
	t.Helper()
	wait.Until(t, "program "+m.program+" is unloaded", func() bool { return countBPFPrograms(t, m.program) == 0 })
}

// wantRunning checks that this version is loaded and that a new event appears in
// both "module watch" and "sql".
func (m *testModule) wantRunning(t *testing.T, c *harness.Cluster) {
	t.Helper()
	m.wantLoaded(t)
	m.awaitStoredRow(t, c, m.startWatch(t, c).awaitNewRow(t))
}

// awaitStoredRow waits until "sql" returns the row with the given marker.
// Rows are stored in batches, so the result may be empty at first, but no query may fail.
func (m *testModule) awaitStoredRow(t *testing.T, c *harness.Cluster, marker string) {
	t.Helper()
	// An exact match excludes the exec event of the query command itself.
	query := fmt.Sprintf("SELECT arguments FROM %q WHERE arguments = '/bin/true %s'", m.name, marker)
	wait.Until(t, "sql returns the row", func() bool {
		return strings.Contains(c.MustRun(t, "sql", query, "-o", "jsonl").Out, marker)
	})
}

// A rowWatch is a running "module watch" command.
type rowWatch struct {
	process *harness.Process
	output  watchOutput
}

func (m *testModule) startWatch(t *testing.T, c *harness.Cluster) *rowWatch {
	t.Helper()
	w := new(rowWatch)
	w.process = harness.Launch(t, harness.Command{
		Name: "watch-" + m.name, Path: harness.Binary(t), Env: c.Env(harness.OperatorContext), Net: c.CLINet, Stdout: &w.output,
		Args: []string{"module", "watch", m.name, "--filter", "arguments~^/bin/true marker-", "-o", "jsonl"},
	})
	return w
}

// awaitNewRow runs a program with a unique argument until the watch prints it, and
// returns that marker. A watch shows only events that occur while it is connected.
func (w *rowWatch) awaitNewRow(t *testing.T) (marker string) {
	t.Helper()
	marker = "marker-" + randomName(12)
	wait.For(t, waitTimeout, "module watch prints the row", func() error {
		if !w.process.Running() {
			t.Fatalf("module watch exited: %s", w.process.Stderr())
		}
		if err := exec.Command("/bin/true", marker).Run(); err != nil {
			t.Fatal(err)
		}
		if !strings.Contains(w.output.String(), marker) {
			return fmt.Errorf("no row with %s; stderr: %s", marker, w.process.Stderr())
		}
		return nil
	})
	return marker
}
