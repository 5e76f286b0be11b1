//go:build linux

package supervisor

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/signal"
	"sync"
	"sync/atomic"
	"syscall"

	"github.com/prometheus/client_golang/prometheus"
)

// DaemonConfig configures the supervisor process.
type DaemonConfig struct {
	Config
	// Name is the node name and Version the build version.
	Name, Version string
	// Steal is a backend name or StealAuto.
	Steal string
	// Admin is the address for health checks and metrics; empty disables them.
	Admin string
	// Instance, if set, identifies this daemon among the daemons that share StateDir during a
	// rollout. It must stay the same across restarts.
	Instance string
	// WhileOwner runs while this daemon owns the node. Its context is canceled afterwards.
	WhileOwner func(context.Context)
	// Cleanup is called after the node has stopped without a successor, with StateDir
	// still locked.
	Cleanup func()
	// ForwardLogs is called once StateDir exists. It returns the logger to use
	// from then on and a function that closes it.
	ForwardLogs func() (*slog.Logger, func())
}

// daemon holds the process-wide resources around a Supervisor.
type daemon struct {
	cfg    *DaemonConfig
	logger *slog.Logger
	// parent is the pipe to the process whose reload started this daemon, or nil.
	parent *os.File
	// generation orders the daemons that have an instance ID.
	generation int
	// current is the latest Supervisor. It is nil until the daemon has had one.
	current atomic.Pointer[Supervisor]
	// standby is set while a newer daemon owns the node.
	standby atomic.Bool
	// runs counts the running Supervisors, and stopRuns stops them all.
	runs     sync.WaitGroup
	runsCtx  context.Context
	stopRuns context.CancelFunc
}

// Run runs the supervisor process until ctx is done. If a reload has started the process,
// Run also returns once a later reload has replaced it and its connections have drained.
func Run(ctx context.Context, cfg *DaemonConfig) (err error) {
	d := &daemon{cfg: cfg}
	defer func() {
		if err != nil && d.parent != nil {
			d.reportStatus(err.Error())
		}
	}()
	if err := d.connectParent(); err != nil {
		return err
	}
	if err := os.MkdirAll(cfg.StateDir, 0o700); err != nil {
		return fmt.Errorf("create state directory: %w", err)
	}
	logger, closeLog := cfg.ForwardLogs()
	defer closeLog()
	d.logger = logger

	signals := make(chan os.Signal, 4)
	signal.Notify(signals, syscall.SIGHUP, syscall.SIGUSR2)
	defer signal.Stop(signals)
	ctx, cancel := context.WithCancel(ctx)
	r := &reloader{daemon: d, self: &daemonProcess{done: make(chan struct{})}}
	go func() {
		defer close(r.self.done)
		r.self.err = d.serve(ctx)
	}()
	err = r.handleSignals(ctx, signals)
	cancel()
	return errors.Join(err, r.wait())
}

// serve runs this process's Supervisors, and returns when all have stopped.
func (d *daemon) serve(ctx context.Context) error {
	d.runsCtx, d.stopRuns = context.WithCancel(context.WithoutCancel(ctx))
	defer d.runs.Wait()
	defer d.stopRuns()
	if d.cfg.Instance != "" {
		return d.runInstance(ctx)
	}
	return d.runOnce(ctx)
}

// runOnce owns the node until ctx is done or a reload has replaced this daemon, and then
// drains. It is for daemons without an instance ID, which never regain the node.
func (d *daemon) runOnce(ctx context.Context) error {
	start := d.startNode
	if d.parent != nil {
		start = func() (*supervisorRun, error) { return d.claimNode(ctx) }
	}
	t, err := start()
	if err != nil {
		return err
	}
	stopAdmin, err := d.startAdmin(ctx)
	if err != nil && d.parent != nil {
		// Exiting now would leave the node without an owner.
		d.logger.Error("continuing without admin listener", "err", err)
		stopAdmin = func() {}
	} else if err != nil {
		d.stopNode(t)
		return errors.Join(err, t.lock.Close())
	}
	err = d.ownNode(ctx, t)
	stopAdmin() // a successor needs the address
	defer context.AfterFunc(ctx, d.stopRuns)()
	d.runs.Wait()
	return err
}

// supervisorConfig returns the configuration for a new Supervisor. Each has its own
// registry, since a daemon can have several in turn.
func (d *daemon) supervisorConfig() Config {
	cfg := d.cfg.Config
	cfg.Logger, cfg.Registry = d.logger, prometheus.NewRegistry()
	return cfg
}
