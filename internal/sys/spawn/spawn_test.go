//go:build linux

package spawn

import (
	"os/exec"
	"syscall"
	"testing"
	"time"

	"go.uber.org/goleak"

	_ "trivet/test/kit/strict"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func TestCloseSignalsChildren(t *testing.T) {
	s := New()
	cmd := exec.Command("sleep", "300")
	if err := s.Start(cmd, nil, syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	if pg, err := syscall.Getpgid(cmd.Process.Pid); err != nil || pg != cmd.Process.Pid {
		t.Errorf("Getpgid() = %d, %v; want %d", pg, err, cmd.Process.Pid)
	}
	s.Close()
	exited := make(chan error, 1)
	go func() { exited <- cmd.Wait() }()
	select {
	case <-exited:
	case <-time.After(30 * time.Second):
		t.Error("child still running after Close")
		_ = cmd.Process.Kill()
		<-exited
	}
	if st, ok := cmd.ProcessState.Sys().(syscall.WaitStatus); !ok || st.Signal() != syscall.SIGKILL {
		t.Errorf("exit status = %v, want SIGKILL", cmd.ProcessState)
	}
}

func TestStartError(t *testing.T) {
	s := New()
	defer s.Close()
	if err := s.Start(exec.Command("/nonexistent"), nil, syscall.SIGKILL); err == nil {
		t.Error("Start() succeeded for a nonexistent program")
	}
}
