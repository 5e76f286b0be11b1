package system

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"trivet/internal/render"
	"trivet/test/harness"
	"trivet/test/metricdoc"
	"trivet/test/wait"
)

// TestRowsReachPeople: what a module sees on a node is shown to those who may see it, live and
// afterwards, and a node that does not answer is named.
func TestRowsReachPeople(t *testing.T) {
	if os.Getuid() != 0 {
		t.Skip("loading BPF programs needs root")
	}
	c := harness.StartServers(t)
	c.Modules = true
	c.StartAppAndNode(t)
	if r := c.Trivet(t, harness.OperatorContext, "module", "deploy", "exec-snoop"); r.Code != 0 {
		t.Fatalf("deploy: exit %d, %s", r.Code, r.Err)
	}

	// A program with a name that no other has.
	witness := filepath.Join(t.TempDir(), "rows-witness")
	if err := os.Symlink("/bin/true", witness); err != nil {
		t.Fatal(err)
	}
	out := new(watchOutput)
	watch := harness.Launch(t, harness.Command{
		Name: "rows-watch", Path: harness.Binary(t), Env: c.Env(harness.OperatorContext), Stdout: out,
		Args: []string{"module", "watch", "exec-snoop", "--filter", "arguments~^" + witness + " seen", "--columns", "command,arguments", "-o", "jsonl"},
	})
	var row struct{ Node, Arguments string }
	wait.For(t, waitTimeout, "the program is shown", func() error {
		if err := exec.Command(witness, "seen").Run(); err != nil {
			t.Fatal(err)
		}
		out.mu.Lock()
		defer out.mu.Unlock()
		line, _, ok := bytes.Cut(out.buf.Bytes(), []byte("\n"))
		if !ok {
			return errors.New(watch.Stderr())
		}
		return json.Unmarshal(line, &row)
	})
	if row.Node != harness.NodeName || row.Arguments != witness+" seen" {
		t.Errorf("it is shown as %+v", row)
	}

	query := []string{"module", "query", `SELECT DISTINCT arguments FROM "exec-snoop" WHERE arguments LIKE '%rows-witness seen'`, "-o", "jsonl"}
	wait.For(t, waitTimeout, "it can be queried", func() error {
		if r := c.Trivet(t, harness.OperatorContext, query...); r.Code != 0 || strings.TrimSpace(r.Out) != fmt.Sprintf(`{"arguments":%q,"node":%q}`, witness+" seen", harness.NodeName) {
			return fmt.Errorf("exit %d, %s%s", r.Code, r.Out, r.Err)
		}
		return nil
	})
	if r := c.Trivet(t, harness.OperatorContext, "module", "status", "exec-snoop"); r.Code != 0 || !strings.Contains(r.Out, harness.NodeName+"  running  ") || r.Err != "" {
		t.Errorf("status: exit %d, %s%s", r.Code, r.Out, r.Err)
	}
	if r := c.Trivet(t, harness.OperatorContext, "audit", "list"); !strings.Contains(r.Out, "node.rows") {
		t.Errorf("the manager's audit does not have it:\n%s%s", r.Out, r.Err)
	}
	wantModuleMetrics(t, c)
	c.Trivet(t, harness.ClientContext, query[:3]...).WantFailure(t, render.ExitDenied, "role client may not call", "operator")

	if err := c.Node.Kill(); err != nil {
		t.Fatal(err)
	}
	wait.For(t, waitTimeout, "the watch names the node", func() error {
		if text := watch.Stderr(); !strings.Contains(text, "node "+harness.NodeName+" disconnected") {
			return errors.New(text)
		}
		return nil
	})
	if r := c.Trivet(t, harness.OperatorContext, query...); r.Code != render.ExitUnavailable || !strings.Contains(r.Err, "no result from node "+harness.NodeName) {
		t.Errorf("a query of a node that is gone: exit %d, %s%s", r.Code, r.Out, r.Err)
	}
	c.StartNode(t, 0)
	wait.For(t, waitTimeout, "the node is watched again", func() error {
		if text := watch.Stderr(); !strings.Contains(text, "node "+harness.NodeName+" connected") {
			return errors.New(text)
		}
		return nil
	})
}

// wantModuleMetrics compares what a node that runs modules says of them with the catalogue.
func wantModuleMetrics(t *testing.T, c *harness.Cluster) {
	t.Helper()
	exposed, err := metricdoc.Exposed(bytes.NewReader(scrape(t, adminAddr(t, c, harness.NodeName))))
	if err != nil {
		t.Fatal(err)
	}
	for name := range exposed {
		if !strings.HasPrefix(name, "trivet_node_modules_") {
			delete(exposed, name)
		}
	}
	documented, err := metricdoc.Documented("../../docs/metrics.md", metricdoc.Modules)
	if err != nil {
		t.Fatal(err)
	}
	for _, d := range metricdoc.Compare(documented, exposed) {
		t.Error(d)
	}
}
