//go:build linux

package devenv

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sync/errgroup"

	"trivet/dev/launch"
	"trivet/internal/devdir"
	"trivet/internal/sys/fsutil"
	"trivet/internal/timing/retry"
)

// restartDelay gives the user time to observe the cluster with a process down.
const restartDelay = 2 * time.Second

// DownFile returns the path of the file that keeps [Env.Supervise] from restarting a process of
// the environment in dir, for as long as it exists.
func DownFile(dir, process string) string { return filepath.Join(dir, process+".down") }

// removeLeftovers removes the files that described the processes of an earlier run.
func (e *Env) removeLeftovers() {
	entries, _ := os.ReadDir(e.Dir) // the next write reports any problem
	for _, entry := range entries {
		if name := entry.Name(); name == devdir.RootLink || filepath.Ext(name) == ".down" || filepath.Ext(name) == ".pid" {
			_ = os.Remove(e.Path(name))
		}
	}
}

// Supervise keeps a PID file for each running process, restarts the processes that exit, rotates their logs and
// follows the user's programs, until ctx is done or one of these fails. It may call progress concurrently.
func (e *Env) Supervise(ctx context.Context, progress func(format string, args ...any)) error {
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return e.followPrograms(ctx) })
	if e.root != nil {
		g.Go(func() error { return e.root.watch(ctx) })
	}
	for _, p := range e.Procs() {
		g.Go(func() error { return e.supervise(ctx, p, progress) })
		g.Go(func() error { fsutil.RotateLog(ctx, p.LogFile); return nil })
	}
	return g.Wait()
}

func (e *Env) supervise(ctx context.Context, p *launch.Process, progress func(string, ...any)) error {
	pidFile, downFile := e.Path(p.Name+".pid"), DownFile(e.Dir, p.Name)
	defer os.Remove(pidFile)
	if e.user != nil {
		downFile = DownFile(e.user.Dir, p.Name)
	}
	for {
		// The user of sudo reads root's files, and must not be able to write them.
		if err := fsutil.ReplaceFile(pidFile, fmt.Appendln(nil, p.PID()), 0o644); err != nil {
			return err
		}
		select {
		case <-p.Done():
		case <-ctx.Done():
			return nil
		}
		_ = os.Remove(pidFile) // another process may get the ID
		if awaitRestart(ctx, p, downFile, progress) != nil {
			return nil
		}
		if err := p.Start(); err != nil {
			return fmt.Errorf("restart %s: %w", p.Name, err)
		}
		if err := e.saveShop(); err != nil {
			return err
		}
	}
}

// awaitRestart reports that p has exited. It then waits for restartDelay, and for as long as downFile exists.
// It fails only if ctx is done.
func awaitRestart(ctx context.Context, p *launch.Process, downFile string, progress func(string, ...any)) error {
	staysDown := func() bool {
		_, err := os.Lstat(downFile)
		return err == nil
	}
	if staysDown() {
		progress("%s exited, and stays down until you delete %s", p.Name, downFile)
	} else {
		progress("%s exited; restarting in %s (log: %s)", p.Name, restartDelay, p.LogFile)
	}
	for {
		if err := retry.Sleep(ctx, restartDelay); err != nil || !staysDown() {
			return err
		}
	}
}
