//go:build linux

package supervisor_test

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	dto "github.com/prometheus/client_model/go"

	"trivet/node/ipc"
	"trivet/node/supervisor"
	"trivet/test/kit/wait"
)

func withAuxiliary(c *options) {
	policy := supervisor.AuxiliaryPolicy()
	policy.HeartbeatTimeout = 2 * time.Second
	policy.StartTimeout = 5 * time.Second
	c.Auxiliary = []supervisor.ChildSpec{fakeChild("aux", policy, "auxiliary")}
}

func (r *fixture) auxiliary() ipc.Process {
	list := r.sup.Processes(r.t.Context())
	return list[len(list)-1]
}

// awaitAuxiliary waits until a process other than oldPID reports its settings.
func (r *fixture) awaitAuxiliary(oldPID int) (p ipc.Process) {
	r.t.Helper()
	wait.Until(r.t, "a new auxiliary process", func() bool {
		p = r.auxiliary()
		return p.PID != oldPID && p.State == "running" && strings.Contains(string(p.Snapshot), "settings")
	})
	return p
}

func TestAuxiliaryRestartsAfterCrashAndHang(t *testing.T) {
	t.Parallel()
	r := start(t, withAuxiliary, "beat")
	r.awaitReady()
	traffic := r.pid()
	p := r.awaitAuxiliary(0)
	for i, tc := range []struct {
		signal           syscall.Signal
		reason, lastExit string
	}{
		{syscall.SIGKILL, "exit", "signal: killed"},
		{syscall.SIGSTOP, "hang", "heartbeat timeout"},
	} {
		if err := syscall.Kill(p.PID, tc.signal); err != nil {
			t.Fatal(err)
		}
		p = r.awaitAuxiliary(p.PID)
		if p.Restarts != i+1 || !strings.Contains(p.LastExit, tc.lastExit) {
			t.Errorf("Restarts, LastExit = %d, %q; want %d, %q", p.Restarts, p.LastExit, i+1, tc.lastExit)
		}
		hasReason := func(m *dto.Metric) bool { return m.GetLabel()[0].GetValue() == tc.reason }
		if got := r.metric("trivet_node_aux_restarts_total", hasReason); got != 1 {
			t.Errorf("restarts{reason=%q} = %v, want 1", tc.reason, got)
		}
	}
	if got := r.pid(); got != traffic {
		t.Errorf("traffic PID = %s, want it unchanged at %s", got, traffic)
	}
	if got, want := string(r.sup.Metrics(t.Context())), "metric 1\nmetric 1\n"; got != want {
		t.Errorf("Metrics() = %q, want %q", got, want)
	}

	if err := r.stop(); err != nil {
		t.Fatal(err)
	}
	if syscall.Kill(p.PID, 0) == nil {
		t.Error("auxiliary process outlived the supervisor")
	}
	if files, err := os.ReadDir(filepath.Dir(r.pidFile)); err != nil || len(files) > 0 {
		t.Errorf("PID files after stop = %v, %v; want none", files, err)
	}
	if got := r.sup.Metrics(t.Context()); len(got) > 0 {
		t.Errorf("Metrics() after stop = %q, want none", got)
	}
}

func TestAuxiliaryStartFailureIsRetried(t *testing.T) {
	t.Parallel()
	missing := filepath.Join(t.TempDir(), "missing")
	r := start(t, func(c *options) {
		withAuxiliary(c)
		c.Auxiliary[0].Command = func() *exec.Cmd { return exec.Command(missing) }
	}, "beat")
	wait.Until(t, "a second attempt", func() bool { return r.auxiliary().Restarts >= 2 })
	if got := r.auxiliary().State; got != "restarting" {
		t.Errorf("State = %q, want restarting", got)
	}
	r.awaitReady()
}

func TestHandoverSuspendsAuxiliary(t *testing.T) {
	t.Parallel()
	r := start(t, withAuxiliary, "beat")
	old := r.awaitAuxiliary(0)
	errGone := errors.New("the successor has exited")
	err := r.sup.HandOver(func() error {
		if pid := r.auxiliary().PID; pid != 0 {
			t.Errorf("auxiliary process %d is running during the transfer", pid)
		}
		return errGone
	})
	if !errors.Is(err, errGone) {
		t.Fatalf("HandOver() = %v, want %v", err, errGone)
	}
	if got := r.awaitAuxiliary(old.PID).Restarts; got != 0 {
		t.Errorf("Restarts = %d, want 0", got)
	}
}
