//go:build e2e

package console

import (
	"cmp"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"trivet/internal/retry"
	"trivet/test/kit/harness"
)

func (f *fixture) testDebug(t *testing.T) {
	b := f.open(t, debugContext, "nodes/"+harness.NodeName)
	b.click(".tabs [href*=logs]")
	b.awaitText("#log", "root.traffic")
	b.screenshot("logs")
	b.fill("#field-q", rowScript)
	b.click("#logs-form button")
	b.awaitText("main", "No lines")

	f.checkWorkloadLogs(t)

	b.press("gk")
	b.awaitText("#examples", "Signals")
	b.screenshot("traces-empty")
	b.follow("traces?names=sched:no_such_event")
	b.awaitText("[data-problem]", "no_such_event")
	b.follow("traces?names=sched:sched_process_exec&for=1h")
	b.awaitText("[data-problem=invalid]", "at most 30s")

	done := make(chan struct{})
	t.Cleanup(func() { <-done })
	go func() {
		defer close(done)
		for retry.Sleep(t.Context(), 100*time.Millisecond) == nil {
			_ = exec.Command("/bin/true").Run()
		}
	}()
	b.follow("traces?names=sched:sched_process_exec")
	resubmit(b, "#trace", "filename=/bin/true")
	b.screenshot("traces")
}

// checkWorkloadLogs reads a container's output from the node, as users outside Kubernetes do.
func (f *fixture) checkWorkloadLogs(t *testing.T) {
	for pod, text := range map[string]string{harness.Workload + "-0": rowScript, "other-0": "unrelated"} {
		dir := filepath.Join(f.logDir, harness.Namespace+"_"+pod+"_uid", "nginx")
		line := time.Now().Format(time.RFC3339Nano) + " stdout F " + text + "\n"
		if err := cmp.Or(os.MkdirAll(dir, 0o755), os.WriteFile(filepath.Join(dir, "0.log"), []byte(line), 0o600)); err != nil {
			t.Fatal(err)
		}
	}
	b := f.open(t, harness.OperatorContext, "workloads/default/web/pods")
	b.click("#pods [data-row]")
	resubmit(b, "#log", "web-0/nginx "+rowScript)
	b.screenshot("workload-logs")
	if log := b.text("#log"); strings.Contains(log, "unrelated") {
		t.Errorf("the log has the output of another workload: %s", log)
	}
}
