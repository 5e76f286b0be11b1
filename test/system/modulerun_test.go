//go:build e2e

package system

import (
	"fmt"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// A slowReader takes about 100 KB a second.
type slowReader struct{ bytes atomic.Int64 }

func (r *slowReader) Write(p []byte) (int, error) {
	<-time.After(time.Duration(len(p)) * 10 * time.Microsecond)
	r.bytes.Add(int64(len(p)))
	return len(p), nil
}

func TestInterruptedRunLeavesItsBacklog(t *testing.T) {
	needs.Root(t)
	pod, reader := newShellPod(t, "shop", "web"), new(slowReader)
	run := harness.Launch(t, harness.Command{
		Name: "run", Path: harness.Binary(t), Args: []string{"module", "run", "open-snoop", "--param", fmt.Sprint("pid=", pod.pid)},
		Stdout: reader, Quiet: true,
	})
	wait.Until(t, "the module runs", func() bool { return strings.Contains(run.Stderr(), "Running ") })
	pod.open(t, strings.Repeat("x/", 200), 50_000)
	wait.Until(t, "rows pile up", func() bool { return reader.bytes.Load() > 200_000 })
	requireNoError(t, run.Signal(syscall.SIGINT))
	_, err := run.Wait(harness.Deadline(t, waitTimeout))
	if n := reader.bytes.Load(); err != nil || n > 3<<20 || !strings.Contains(run.Stderr(), " shown") {
		t.Errorf("the command printed %d bytes and ended with %v, %q; want a summary, and not its 8 MiB of events", n, err, run.Stderr())
	}
}
