//go:build linux

package doctest

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"syscall"
	"testing"
	"time"

	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// timeout bounds one step. Only a failing test reaches it.
const timeout = 3 * time.Minute

// A Session is the set of terminals of one reader.
type Session struct {
	command   func(args ...string) harness.Command
	terminals map[string]*terminal
}

type terminal struct {
	// setup holds the earlier commands that changed the shell's state.
	setup string
	// process is the latest command, and shown is all output shown for it so far.
	process *harness.Process
	shown   []string
}

// NewSession returns a session whose shells are started by command, which chooses their
// user, directory and environment.
func NewSession(command func(args ...string) harness.Command) *Session {
	return &Session{command: command, terminals: map[string]*terminal{}}
}

var changesShell = regexp.MustCompile(`^(cd|export|source) `)

// Run executes a block and checks its output. Commands that remain running are stopped
// when the test ends.
func (s *Session) Run(t testing.TB, b Block) {
	t.Helper()
	term := s.terminals[b.terminal]
	if term == nil {
		term = new(terminal)
		s.terminals[b.terminal] = term
	}
	for i, step := range b.Steps {
		ctx, start := harness.Deadline(t, timeout), time.Now()
		run := func() error { return s.runStep(ctx, t, term, b, i) }
		err := run()
		if err != nil && b.retry {
			err = wait.Poll(harness.Deadline(t, wait.Timeout), run)
		}
		if term.process != nil {
			t.Logf("$ %s (%.1f s)\n%s", step.Command, time.Since(start).Seconds(), term.process.Stderr())
		}
		if err != nil {
			t.Fatalf("%s: %s: %v", b.Position, step.Command, err)
		}
		if changesShell.MatchString(step.Command) {
			term.setup += step.Command + "\n"
		}
	}
}

// Output returns what the latest command in the terminal of b has printed so far.
func (s *Session) Output(b Block) string { return s.terminals[b.terminal].process.Stderr() }

// Interrupt presses Ctrl-C in the terminal of b.
func (s *Session) Interrupt(t testing.TB, b Block) {
	t.Helper()
	b.Steps = []Step{{Command: interrupt}}
	s.Run(t, b)
}

func (s *Session) runStep(ctx context.Context, t testing.TB, term *terminal, b Block, i int) error {
	step := b.Steps[i]
	starts := step.Command != "" && step.Command != interrupt
	switch busy := term.process != nil && term.process.Running(); {
	case starts && busy:
		return errors.New("the terminal is still running a command")
	case !starts && !busy:
		return errors.New("no command is running in the terminal")
	case starts:
		script := "exec >&2\n" + term.setup + step.Command
		p := harness.Launch(t, s.command("bash", "-e", "-o", "pipefail", "-c", script))
		t.Cleanup(func() { _ = signalGroup(p, syscall.SIGTERM) })
		term.process, term.shown = p, nil
	}
	term.shown = append(term.shown, step.Output...)
	switch {
	case step.Command == interrupt:
		if err := signalGroup(term.process, syscall.SIGINT); err != nil {
			return err
		}
		return term.awaitExit(ctx, 0, 128+int(syscall.SIGINT), -1)
	case !starts || (b.background && i == len(b.Steps)-1):
		return term.awaitOutput(ctx)
	}
	return term.awaitExit(ctx, b.exit)
}

// signalGroup signals a shell and its children, as a terminal does.
func signalGroup(p *harness.Process, sig syscall.Signal) error {
	if !p.Running() {
		return nil
	}
	return syscall.Kill(-p.PID(), sig)
}

func (term *terminal) awaitExit(ctx context.Context, codes ...int) error {
	code, err := term.process.Wait(ctx)
	if err != nil {
		return err
	}
	if !slices.Contains(codes, code) {
		return fmt.Errorf("exit code %d, want %d", code, codes[0])
	}
	return matchOutput(term.process.Stderr(), term.shown)
}

func (term *terminal) awaitOutput(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, 2*wait.Timeout)
	defer cancel()
	return wait.Poll(ctx, func() error {
		if !term.process.Running() {
			cancel()
			return errors.New("the command has exited")
		}
		return matchOutput(term.process.Stderr(), term.shown)
	})
}
