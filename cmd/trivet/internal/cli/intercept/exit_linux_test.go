package intercept

import (
	"bufio"
	"cmp"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"trivet/cmd/trivet/internal/cli/clitest"
	"trivet/test/kit/needs"
	"trivet/test/kit/ptytest"
	"trivet/test/kit/wait"
)

// A process is a running "intercept".
type process struct {
	*exec.Cmd
	t     *testing.T
	fx    *clitest.Fixture
	out   *os.File
	lines *bufio.Scanner
}

// startProcess starts the command in a new session, on a pipe or a terminal. A first
// argument such as "grace=3s" sets its grace period.
func startProcess(t *testing.T, terminal bool, args ...string) *process {
	t.Helper()
	needs.Signals(t)
	fx, open := clitest.New(t, 1, NewCommand), os.Pipe
	if terminal {
		open = ptytest.Open
	}
	near, far, err := open()
	if err != nil {
		t.Fatal(err)
	}
	defer far.Close()
	var period string
	if len(args) > 0 && strings.HasPrefix(args[0], "grace=") {
		period, args = strings.TrimPrefix(args[0], "grace="), args[1:]
	}
	cmd := fx.Process(append([]string{"intercept", "web", "-v", "-p", "9"}, args...)...)
	cmd.Env = append(cmd.Env, graceVariable+"="+period)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = far, far, far
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Setctty: terminal}
	if err := cmp.Or(near.SetDeadline(time.Now().Add(3*wait.Timeout)), cmd.Start()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _, _, _ = cmd.Process.Kill(), cmd.Wait(), near.Close() })
	return &process{cmd, t, fx, near, bufio.NewScanner(near)}
}

func (p *process) awaitLine(text string) {
	p.t.Helper()
	for p.lines.Scan() {
		p.t.Log(p.lines.Text())
		if strings.Contains(p.lines.Text(), text) {
			return
		}
	}
	p.t.Fatalf("no line with %q: %v", text, p.lines.Err())
}

// wantExit checks the exit code and, unless the process was killed, its cleanup.
func (p *process) wantExit(code int) {
	p.t.Helper()
	defer time.AfterFunc(wait.Timeout, func() { _ = p.Process.Kill() }).Stop()
	err := p.Wait()
	if p.ProcessState.ExitCode() != code {
		p.t.Errorf("Wait() = %v, want exit code %d", err, code)
	}
	p.fx.Manager.Change(func() {
		if code >= 0 && len(p.fx.Manager.ClientSessions) > 0 {
			p.t.Error("the session or its intercept remains")
		}
	})
}

func sendSignal(sig syscall.Signal) func(*process) {
	return func(p *process) { _ = p.Process.Signal(sig) }
}

func TestEveryExitCleansUp(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		terminal bool
		end      func(*process)
		code     int
	}{
		"SIGHUP":          {false, sendSignal(syscall.SIGHUP), 129},
		"SIGQUIT":         {false, sendSignal(syscall.SIGQUIT), 131},
		"closed terminal": {true, func(p *process) { _ = p.out.Close() }, 129},
		"closed pipe":     {false, func(p *process) { _ = p.out.Close(); p.fx.Manager.Reset() }, 141},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := startProcess(t, tt.terminal)
			p.awaitLine("is active")
			tt.end(p)
			p.wantExit(tt.code)
		})
	}
}

// With the argument "start-daemon", the test binary leaves behind an orphan that has its own session and
// ignores SIGTERM. A shell cannot do that without setsid(1), which a machine may lack.
func init() {
	if len(os.Args) != 2 || os.Args[1] != "start-daemon" {
		return
	}
	daemon := exec.Command("sh", "-c", `trap "" TERM HUP; echo daemon; sleep 600`)
	daemon.Stdout = os.Stdout
	daemon.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	if err := daemon.Start(); err != nil {
		panic(err)
	}
	os.Exit(0)
}

func TestProcessTreeEnds(t *testing.T) {
	t.Parallel()
	const script = `trap "exit 7" USR1; "$0" start-daemon || exit; sleep 600 & echo waiting; wait`
	for name, tt := range map[string]struct {
		end  func(*process)
		code int
	}{
		"command exits": {sendSignal(syscall.SIGUSR1), 7},
		"SIGTERM":       {sendSignal(syscall.SIGTERM), 143},
		"SIGKILL":       {func(p *process) { _ = p.Process.Kill() }, -1},
		"group killed":  {func(p *process) { _ = syscall.Kill(-p.Process.Pid, syscall.SIGKILL) }, -1},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := startProcess(t, false, "grace=3s", "--", "sh", "-c", script, os.Args[0])
			// trivet, the script and the daemon each announce themselves, in any order.
			for seen := 0; seen < 3; {
				if !p.lines.Scan() {
					t.Fatalf("only %d of 3 processes started: %v", seen, p.lines.Err())
				}
				if line := p.lines.Text(); line == "daemon" || line == "waiting" || strings.HasPrefix(line, "started") {
					seen++
				}
			}
			tt.end(p)
			p.wantExit(tt.code)
			if _, err := io.ReadAll(p.out); err != nil {
				t.Errorf("a descendant still holds the output: %v", err)
			}
		})
	}
}

func TestTrustPrompt(t *testing.T) {
	t.Parallel()
	for answer, code := range map[string]int{"y\n": 7, "\n": 2} {
		file := filepath.Join(writeProject(t, "env: CODE=7"), "trivet.yaml")
		p := startProcess(t, true, "--project", file, "--", "sh", "-c", "exit $CODE")
		p.awaitLine(`env: "CODE=7"`)
		if _, err := p.out.WriteString(answer); err != nil {
			t.Fatal(err)
		}
		p.wantExit(code)
	}
}

func TestGracePeriod(t *testing.T) {
	t.Parallel()
	t.Run("slow shutdown", func(t *testing.T) {
		t.Parallel()
		// The hook outlasts the time that the leftovers of a finished command get.
		p := startProcess(t, false, "--", "sh", "-c", `trap 'sleep 4; exit 5' TERM; echo ready; while :; do sleep 0.05; done`)
		p.awaitLine("ready")
		sendSignal(syscall.SIGTERM)(p)
		p.wantExit(5)
	})
	t.Run("killed", func(t *testing.T) {
		t.Parallel()
		p := startProcess(t, false, "grace=10ms", "--", "sh", "-c", `trap '' TERM; echo ready; exec sleep 600`)
		p.awaitLine("ready")
		sendSignal(syscall.SIGTERM)(p)
		p.awaitLine("killed what was still running 10ms after")
		p.wantExit(137)
	})
}

func TestCommandIsSignaledBeforeItsChildren(t *testing.T) {
	t.Parallel()
	// The shell exits with 0 as soon as any of its children has been signaled.
	p := startProcess(t, false, "--", "sh", "-c", `trap "exit 0" USR1; for i in $(seq 40); do
		sh -c 'trap "kill -USR1 $PPID" TERM; sleep 600 & echo ready; wait' & done; wait`)
	for range 40 {
		p.awaitLine("ready")
	}
	sendSignal(syscall.SIGTERM)(p)
	p.wantExit(143)
}

func TestInteractiveCommandKeepsTerminal(t *testing.T) {
	t.Parallel()
	p := startProcess(t, true, "--", "sh", "-c",
		`n=0; trap 'n=$((n+1))' INT; echo ready; while [ $n = 0 ]; do sleep 0.05; done; echo caught; read code; exit $code$n`)
	p.awaitLine("ready")
	_, _ = p.out.WriteString("\x03")
	p.awaitLine("caught")
	_, _ = p.out.WriteString("4\n")
	p.wantExit(41) // one SIGINT
}
