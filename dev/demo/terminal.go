//go:build linux

package demo

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"trivet/dev/devenv"
	"trivet/internal/retry"
)

const (
	// stallTimeout ends a demo in which nothing happens. There is no other time limit.
	stallTimeout = 5 * time.Minute
	// A command that waits for the cluster is repeated a number of times, so that a slow
	// machine gets longer.
	maxAttempts     = 60
	attemptInterval = time.Second
)

// A terminal runs CLI commands and prints a transcript.
type terminal struct {
	// submatch is the text of the first group in the last pattern of follow that had one.
	submatch string
	out      io.Writer
	env      *devenv.Env // nil until the cluster has started
	dir      string      // in which commands run
	jobs     []*job
	watchdog *time.Timer
}

// newTerminal returns a terminal, and a context that is canceled if it stalls.
func newTerminal(ctx context.Context, out io.Writer) (context.Context, *terminal) {
	ctx, cancel := context.WithCancelCause(ctx)
	watchdog := time.AfterFunc(stallTimeout, func() { cancel(fmt.Errorf("the demo made no progress for %s", stallTimeout)) })
	return ctx, &terminal{out: out, watchdog: watchdog}
}

// close stops the jobs and the cluster.
func (t *terminal) close() error {
	t.watchdog.Stop()
	for _, j := range t.jobs {
		j.stop()
	}
	if t.env == nil {
		return nil
	}
	return t.env.Close()
}

func (t *terminal) printf(format string, args ...any) {
	t.watchdog.Reset(stallTimeout)
	fmt.Fprintf(t.out, format, args...)
}

// say starts a paragraph of the story.
func (t *terminal) say(format string, args ...any) { t.printf("\n# "+format+"\n", args...) }

// command returns the trivet command with the space-separated arguments in line.
func (t *terminal) command(ctx context.Context, line string) *exec.Cmd {
	args := strings.Fields(line)
	if i := slices.Index(args, "trivet"); i >= 0 {
		args[i] = t.env.Exe // it may not be on PATH
	}
	cmd := t.env.Command(ctx, args...)
	cmd.Dir = t.dir
	return cmd
}

// run shows a command and its output. The command must succeed, and its output must match
// the regular expression want.
func (t *terminal) run(ctx context.Context, line, want string) error {
	return t.repeat(ctx, line, want, 1)
}

// runFailing is like run for a command that must exit with 1.
func (t *terminal) runFailing(ctx context.Context, line, want string) error {
	t.printf("$ trivet %s\n", line)
	cmd := t.command(ctx, line)
	out, _ := cmd.CombinedOutput() // the exit code tells
	t.printf("%s", out)
	if code := cmd.ProcessState.ExitCode(); code != 1 || !regexp.MustCompile(want).Match(out) {
		return fmt.Errorf("trivet %s: exit code %d, want 1 and output that matches %#q", line, code, want)
	}
	return nil
}

// runUntil is like run for a result that takes a moment to appear. It shows the last attempt.
func (t *terminal) runUntil(ctx context.Context, line, want string) error {
	return t.repeat(ctx, line, want, maxAttempts)
}

func (t *terminal) repeat(ctx context.Context, line, want string, attempts int) error {
	t.printf("$ trivet %s\n", line)
	pattern := regexp.MustCompile(want)
	for attempt := 1; ; attempt++ {
		out, err := t.command(ctx, line).CombinedOutput()
		if ctx.Err() != nil {
			return context.Cause(ctx) // the command's output would only say the same
		}
		t.watchdog.Reset(stallTimeout)
		if err == nil && !pattern.Match(out) {
			err = fmt.Errorf("the output does not match %#q", want)
		}
		if err != nil && attempt < attempts && retry.Sleep(ctx, attemptInterval) == nil {
			continue
		}
		t.printf("%s", out)
		if err != nil {
			return fmt.Errorf("trivet %s: %w", line, err)
		}
		return nil
	}
}

// A job is a command in the background. Its output waits in a pipe until it is shown.
type job struct {
	pid    int
	output *bufio.Scanner
	// stop interrupts the command and waits for it. It may be called again.
	stop func()
}

// start shows a command and starts it as a job, which is stopped when ctx is done.
func (t *terminal) start(ctx context.Context, line string) (*job, error) {
	t.printf("$ trivet %s &\n", line)
	ctx, interrupt := context.WithCancel(ctx)
	cmd := t.command(ctx, line)
	pipe, err := cmd.StdoutPipe()
	if err == nil {
		cmd.Stderr = cmd.Stdout
		err = cmd.Start()
	}
	if err != nil {
		interrupt()
		return nil, err
	}
	stop := sync.OnceFunc(func() {
		interrupt()
		_ = cmd.Wait() // reports the interrupt, and closes the pipe
	})
	context.AfterFunc(ctx, stop)
	j := &job{pid: cmd.Process.Pid, output: bufio.NewScanner(pipe), stop: stop}
	t.jobs = append(t.jobs, j)
	return j, nil
}

// follow shows a job's output up to the next line that matches the regular expression want.
func (t *terminal) follow(j *job, want string) error {
	pattern := regexp.MustCompile(want)
	for j.output.Scan() {
		// Other lines are not progress: a job could repeat a warning forever.
		fmt.Fprintln(t.out, j.output.Text())
		m := pattern.FindStringSubmatch(j.output.Text())
		if len(m) > 1 {
			t.submatch = m[1]
		}
		if m != nil {
			return nil
		}
	}
	return errors.Join(fmt.Errorf("the command ended without printing %#q", want), j.output.Err())
}
