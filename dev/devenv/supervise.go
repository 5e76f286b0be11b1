//go:build linux

package devenv

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sync/errgroup"

	"trivet/internal/retry"
)

// restartDelay gives the user time to observe the cluster with a process down.
const restartDelay = 2 * time.Second

// Supervise keeps a PID file for each process and restarts the processes that exit, until ctx is
// done or a restart fails. It may call progress concurrently.
func (e *Env) Supervise(ctx context.Context, progress func(format string, args ...any)) error {
	g, ctx := errgroup.WithContext(ctx)
	for _, p := range e.Procs() {
		g.Go(func() error {
			pidFile := filepath.Join(e.Dir, p.Name+".pid")
			defer os.Remove(pidFile)
			for {
				if err := os.WriteFile(pidFile, fmt.Appendln(nil, p.PID()), 0o600); err != nil {
					return err
				}
				select {
				case <-p.Done():
				case <-ctx.Done():
					return nil
				}
				progress("%s exited; restarting in %s (log: %s)", p.Name, restartDelay, p.LogFile)
				if retry.Sleep(ctx, restartDelay) != nil {
					return nil
				}
				if err := p.Start(); err != nil {
					return fmt.Errorf("restart %s: %w", p.Name, err)
				}
				if err := e.saveShop(); err != nil {
					return err
				}
			}
		})
	}
	return g.Wait()
}
