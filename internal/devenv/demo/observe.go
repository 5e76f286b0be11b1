//go:build linux

package demo

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"trivet/internal/retry"
	"trivet/node/debug/ftrace"
)

const (
	pollInterval = 200 * time.Millisecond
	traceEvent   = "sched:sched_process_exec"
)

// command returns a CLI command for the demo's cluster. It omits the user's TRIVET_*
// variables, which could select a real cluster.
func (d *demo) command(ctx context.Context, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, d.opts.Exe, args...)
	cmd.Env = slices.DeleteFunc(os.Environ(), func(v string) bool { return strings.HasPrefix(v, "TRIVET_") })
	cmd.Env = append(cmd.Env, "TRIVET_CONFIG="+d.env.ContextFile)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGINT) }
	cmd.WaitDelay = stopTimeout
	return cmd
}

// runCLI runs a CLI command and returns its standard output.
func (d *demo) runCLI(ctx context.Context, args ...string) (string, error) {
	var stderr strings.Builder
	cmd := d.command(ctx, args...)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("trivet %s: %w: %s", strings.Join(args, " "), err, stderr.String())
	}
	return string(out), nil
}

// runMarker executes a program whose name identifies this run among the machine's events.
func (d *demo) runMarker(ctx context.Context) error {
	path := filepath.Join(d.env.Dir, d.marker)
	if err := os.Symlink(d.opts.Exe, path); err != nil && !errors.Is(err, os.ErrExist) {
		return err
	}
	cmd := d.command(ctx, "help")
	cmd.Path = path
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("run %s: %w", path, err)
	}
	return nil
}

// traceNode runs a program until it appears in a kernel trace of the node.
func (d *demo) traceNode(ctx context.Context) (line string, err error) {
	if os.Getuid() != 0 {
		return "kernel tracing requires root", errSkipped
	}
	if _, err := ftrace.New(ftrace.Config{}); err != nil {
		return err.Error(), errSkipped
	}
	g, ctx := errgroup.WithContext(ctx)
	running, stop := context.WithCancel(ctx)
	g.Go(func() (err error) {
		defer stop()
		line, err = d.findInTrace(ctx, d.marker)
		return err
	})
	g.Go(func() error {
		for retry.Sleep(running, pollInterval) == nil {
			if err := d.runMarker(ctx); err != nil {
				return err
			}
		}
		return nil
	})
	err = g.Wait()
	return line, err
}

// findInTrace returns the first trace event that contains text, without its timestamp.
func (d *demo) findInTrace(ctx context.Context, text string) (string, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var stderr strings.Builder
	cmd := d.command(ctx, "debug", "trace", "--node", d.env.Node.Name, "--event", traceEvent)
	cmd.Stderr = &stderr
	out, err := cmd.StdoutPipe()
	if err != nil {
		return "", err
	}
	if err := cmd.Start(); err != nil {
		return "", err
	}
	found := ""
	for lines := bufio.NewScanner(out); lines.Scan(); {
		if _, event, _ := strings.Cut(lines.Text(), ": "); found == "" && strings.Contains(event, text) {
			found = event
			cancel()
		}
	}
	err = cmd.Wait()
	if found == "" {
		return "", errors.Join(fmt.Errorf("the trace ended without an event for %s: %s", text, stderr.String()), err)
	}
	return found, nil
}
