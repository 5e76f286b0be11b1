//go:build linux

package launch

import (
	"errors"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"go.uber.org/goleak"

	_ "trivet/test/kit/strict"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func newShell(t *testing.T, script string) *Process {
	t.Helper()
	p := &Process{Name: "sh", Path: "/bin/sh", Args: []string{"-c", script}, LogFile: filepath.Join(t.TempDir(), "log")}
	t.Cleanup(func() {
		if err := p.Stop(); err != nil {
			t.Error(err)
		}
	})
	return p
}

func mustStart(t *testing.T, p *Process) {
	t.Helper()
	if err := p.Start(); err != nil {
		t.Fatal(err)
	}
}

func TestNotStarted(t *testing.T) {
	p := newShell(t, "")
	<-p.Done()
	if p.Running() {
		t.Error("Running() = true, want false")
	}
	if err := p.Signal(syscall.SIGTERM); !errors.Is(err, errNotStarted) {
		t.Errorf("Signal() = %v, want %v", err, errNotStarted)
	}
	if _, err := p.Wait(t.Context()); !errors.Is(err, errNotStarted) {
		t.Errorf("Wait() = %v, want %v", err, errNotStarted)
	}
}

func TestKillAndRestart(t *testing.T) {
	p := newShell(t, "exec sleep 1000")
	for range 2 {
		mustStart(t, p)
		if err := p.Start(); err == nil {
			t.Error("Start() succeeded on a running process")
		}
		if err := p.Kill(); err != nil {
			t.Fatal(err)
		}
		if p.Running() {
			t.Error("Running() = true after Kill")
		}
		if code, err := p.Wait(t.Context()); code != -1 || err != nil {
			t.Errorf("Wait() = %d, %v; want -1, nil", code, err)
		}
	}
}

func TestStopPausedProcess(t *testing.T) {
	p := newShell(t, "exec sleep 1000")
	mustStart(t, p)
	if err := p.Signal(syscall.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	if _, err := syscall.Wait4(p.PID(), nil, syscall.WUNTRACED, nil); err != nil {
		t.Fatal(err)
	}
	if err := p.Stop(); err != nil {
		t.Errorf("Stop() = %v, want nil", err)
	}
}

func TestLogSince(t *testing.T) {
	p := newShell(t, "echo $WORD")
	var lastRun int64
	for _, word := range []string{"first", "second"} {
		p.Env, lastRun = []string{"WORD=" + word}, p.LogSize()
		mustStart(t, p)
		<-p.Done()
	}
	for offset, want := range map[int64]string{0: "first\nsecond\n", lastRun: "second\n", 1000: ""} {
		if got, err := p.LogSince(offset); got != want || err != nil {
			t.Errorf("LogSince(%d) = %q, %v; want %q", offset, got, err, want)
		}
	}
}

func TestWaitUntilReportsEarlyExit(t *testing.T) {
	p := newShell(t, "echo bad config >&2; exit 3")
	mustStart(t, p)
	err := p.WaitUntil(t.Context(), func() error { return errors.New("not listening") })
	for _, want := range []string{"exit status 3", "bad config"} {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("WaitUntil() = %v, want an error containing %q", err, want)
		}
	}
}
