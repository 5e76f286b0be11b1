//go:build e2e

package system

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"trivet/internal/output/render"
	"trivet/test/kit/harness"
	"trivet/test/kit/metricdoc"
	"trivet/test/kit/wait"
)

// TestModuleWatchAndQuery checks that authorized users can watch and query a
// module's rows, and that unreachable nodes are reported.
func TestModuleWatchAndQuery(t *testing.T) {
	if os.Getuid() != 0 {
		t.Skip("loading BPF programs needs root")
	}
	c := harness.StartServers(t)
	c.Modules = true
	c.StartAppAndNode(t)
	if r := c.Trivet(t, harness.OperatorContext, "module", "deploy", "exec-snoop"); r.Code != 0 {
		t.Fatalf("deploy: exit %d, %s", r.Code, r.Err)
	}

	// A unique program name distinguishes our rows from those of other processes.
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
	wait.For(t, waitTimeout, "the watch prints a row", func() error {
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
		t.Errorf("unexpected row %+v", row)
	}

	query := []string{"sql", `SELECT DISTINCT arguments, node FROM "exec-snoop" WHERE arguments LIKE '%rows-witness seen'`, "-o", "jsonl"}
	wait.For(t, waitTimeout, "the query returns the row", func() error {
		if r := c.Trivet(t, harness.OperatorContext, query...); r.Code != 0 ||
			strings.TrimSpace(r.Out) != fmt.Sprintf(`{"arguments":%q,"node":%q}`, witness+" seen", harness.NodeName) {
			return fmt.Errorf("exit %d, %s%s", r.Code, r.Out, r.Err)
		}
		return nil
	})
	// An oversized query fails for its caller and leaves the watch connected.
	if r := c.Trivet(t, harness.OperatorContext, "sql", "SELECT length(repeat('x', 200000000))"); r.Code == 0 || !strings.Contains(r.Err, "for one value") {
		t.Errorf("oversized query: exit %d, %s%s", r.Code, r.Out, r.Err)
	}
	if text := watch.Stderr(); strings.Contains(text, "disconnected") {
		t.Errorf("watch was interrupted: %s", text)
	}
	if r := c.Trivet(t, harness.OperatorContext, "module", "status", "exec-snoop"); r.Code != 0 ||
		!strings.Contains(r.Out, harness.NodeName+"  running  ") || r.Err != "" {
		t.Errorf("status: exit %d, %s%s", r.Code, r.Out, r.Err)
	}
	if audit := c.AuditLog(t); !strings.Contains(audit, "node.rows") {
		t.Errorf("access is missing from the audit log:\n%s", audit)
	}
	wantModuleMetrics(t, c)
	// The witness is the host's, and its arguments are private.
	if r := c.Trivet(t, harness.ClientContext, query...); r.Code == 0 || !strings.Contains(r.Err, "arguments") {
		t.Errorf("query as a developer: exit %d, %s%s", r.Code, r.Out, r.Err)
	}

	count := wantClusterCount(t, c, witness)

	if err := c.Node.Kill(); err != nil {
		t.Fatal(err)
	}
	wait.For(t, waitTimeout, "the watch reports the lost node", func() error {
		if text := watch.Stderr(); !strings.Contains(text, "node "+harness.NodeName+" disconnected") {
			return errors.New(text)
		}
		return nil
	})
	if r := c.Trivet(t, harness.OperatorContext, query...); r.Code != render.ExitUnavailable ||
		!strings.Contains(r.Err, "node "+harness.NodeName) || !strings.Contains(r.Err, "--partial") {
		t.Errorf("query with the node down: exit %d, %s%s", r.Code, r.Out, r.Err)
	}
	if r := c.MustRun(t, append(count, "--partial")...); r.Out != `{"n":5,"nodes":1}`+"\n" || !strings.Contains(r.Err, harness.NodeName) {
		t.Errorf("partial query: %s%s", r.Out, r.Err)
	}
	c.StartNode(t, 0)
	wait.For(t, waitTimeout, "the watch reconnects to the node", func() error {
		if text := watch.Stderr(); !strings.Contains(text, "node "+harness.NodeName+" connected") {
			return errors.New(text)
		}
		return nil
	})
	wait.For(t, waitTimeout, "the query reports the outage as a gap", func() error {
		if r := c.Trivet(t, harness.OperatorContext, count...); r.Out != countOnTwoNodes || !strings.Contains(r.Err, "rows may be missing from ") {
			return errors.New(r.Out + r.Err)
		}
		return nil
	})
	wantUpgradeGap(t, c, count)
	if name, err := os.ReadFile(fmt.Sprintf("/proc/%d/comm", c.TrafficPID(t))); string(name) != "trivet-traffic\n" {
		t.Errorf("name of the traffic process = %q, %v", name, err)
	}
}

// wantUpgradeGap checks that an in-place upgrade keeps the stored rows and appears as a gap.
func wantUpgradeGap(t *testing.T, c *harness.Cluster, count []string) {
	t.Helper()
	var recent []string
	wait.Until(t, "the earlier gaps have ended", func() bool {
		recent = slices.Concat(count, []string{"--since", time.Now().Format(time.RFC3339Nano)})
		r := c.Trivet(t, harness.OperatorContext, recent...)
		return r.Code == 0 && !strings.Contains(r.Err, "missing")
	})
	upgradeNode(t, c)
	wait.For(t, waitTimeout, "the query reports the upgrade as a gap", func() error {
		all, r := c.Trivet(t, harness.OperatorContext, count...), c.Trivet(t, harness.OperatorContext, recent...)
		if all.Out != countOnTwoNodes || !strings.Contains(r.Err, "the node was restarted or upgraded") {
			return errors.New(all.Out + r.Err)
		}
		return nil
	})
}

const countOnTwoNodes = `{"n":10,"nodes":2}` + "\n"

// wantClusterCount adds a second node on the same kernel, runs the witness five times,
// and returns a query that counts the executions that both nodes saw.
func wantClusterCount(t *testing.T, c *harness.Cluster, witness string) []string {
	t.Helper()
	c.AddNode(t, "second", []byte("workloads: []"))
	wait.Until(t, "both nodes run the module", func() bool {
		return strings.Count(c.Trivet(t, harness.OperatorContext, "module", "status", "exec-snoop").Out, " running ") == 2
	})
	for range 5 {
		if err := exec.Command(witness, "counted").Run(); err != nil {
			t.Fatal(err)
		}
	}
	sql := fmt.Sprintf(`SELECT count(*) n, count(DISTINCT node) nodes FROM "exec-snoop" WHERE arguments = '%s counted'`, witness)
	count := []string{"sql", sql, "--since", "10m", "-o", "jsonl"}
	wait.For(t, waitTimeout, "the query counts the rows of both nodes", func() error {
		if r := c.MustRun(t, count...); r.Out != countOnTwoNodes {
			return errors.New(r.Out + r.Err)
		}
		return nil
	})
	return count
}

// wantModuleMetrics compares the node's module metrics with docs/reference/metrics.md.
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
	documented, err := metricdoc.Documented("../../docs/reference/metrics.md", metricdoc.Modules)
	if err != nil {
		t.Fatal(err)
	}
	for _, d := range metricdoc.Compare(documented, exposed) {
		t.Error(d)
	}
}
