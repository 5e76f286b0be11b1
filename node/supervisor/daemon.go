//go:build linux

package supervisor

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"os/signal"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"trivet/internal/errs"
	"trivet/internal/sys/sdnotify"
	"trivet/node/traffic/steal"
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
	// Instance, if set, identifies this daemon among those that share StateDir during a
	// rollout. It must stay the same across restarts.
	Instance string
	// Cleanup is called after the node has stopped without a successor, with StateDir
	// still locked.
	Cleanup func()
	// Preflight validates the node's setup before a start or an upgrade.
	Preflight func(context.Context) error
	// ForwardLogs is called once StateDir exists. It returns the logger to use
	// from then on and a function that closes it.
	ForwardLogs func() (*slog.Logger, func())
}

// daemon holds the process-wide resources around a Supervisor.
type daemon struct {
	cfg    *DaemonConfig
	logger *slog.Logger
	lock   *os.File
	// admin is nil if the admin listener is disabled.
	admin net.Listener
	// binary is the path to execute on upgrade.
	binary string
	// upgraded is set if this binary was started by an upgrade.
	upgraded bool
	// current is the latest Supervisor. It is nil until an instance has had one.
	current atomic.Pointer[Supervisor]
	// standby is set while a newer instance owns the node.
	standby atomic.Bool
}

// Run runs the supervisor process until ctx is done. Depending on the environment,
// it starts a node, continues one after an upgrade, or only performs an upgrade's
// preflight.
func Run(ctx context.Context, cfg *DaemonConfig) error {
	from, err := readUpgradeHeader()
	if err != nil {
		return err
	}
	// After an upgrade, the preflight has already passed in a process of its own.
	if from == nil || from.Preflight {
		if err := cfg.Preflight(ctx); err != nil {
			return err
		}
	}
	if from != nil && from.Preflight {
		if err := from.checkCompatible(cfg); err != nil {
			return err
		}
		_, err := fmt.Println(preflightOK)
		return err
	}
	d := &daemon{cfg: cfg}
	if err := d.acquireState(from); err != nil {
		return err
	}
	defer d.lock.Close()
	logger, closeLog := cfg.ForwardLogs()
	defer closeLog()
	d.logger = logger
	if cfg.Instance != "" {
		// An instance first has to take the node over from its predecessor, if it has one.
		return d.serve(ctx, d.runInstance)
	}
	sup, err := d.openSupervisor(ctx, from)
	if err != nil {
		return err
	}
	logger.Info("node starting", "version", cfg.Version, "backend", sup.backend.Name, "upgraded", d.upgraded)
	d.current.Store(sup)
	defer cfg.Cleanup()
	return d.serve(ctx, sup.Run)
}

// supervisorConfig returns the configuration for a new Supervisor. Each has its own
// registry, since an instance can have several in turn.
func (d *daemon) supervisorConfig() Config {
	cfg := d.cfg.Config
	cfg.Logger, cfg.Registry = d.logger, prometheus.NewRegistry()
	return cfg
}

// openSupervisor restores the previous binary's Supervisor, or creates one if from is nil.
func (d *daemon) openSupervisor(ctx context.Context, from *upgradeHeader) (*Supervisor, error) {
	cfg := d.supervisorConfig()
	if from != nil {
		return Restore(cfg, from.Supervisor, from.files)
	}
	name, reason, err := chooseBackend(d.cfg.Steal)
	if err != nil {
		return nil, err
	}
	prefix := tablePrefix(cfg.StateDir)
	removeStaleTables(ctx, prefix, d.logger)
	backend := Backend{Name: name, Reason: reason}
	if name == steal.NameNFTables {
		backend.TablePrefix = prefix
	}
	return New(cfg, backend)
}

// reportStatus tells systemd the outcome of a start or an upgrade. The time makes each
// report distinct for deploy/packages/reload-node, which waits for the next one.
func (d *daemon) reportStatus(status string) {
	sdnotify.Ready(d.logger, status+" ("+time.Now().Format(time.StampMilli)+")")
}

// serve calls run, and meanwhile runs the admin server and handles signals.
func (d *daemon) serve(ctx context.Context, run func(context.Context) error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stopped := make(chan error, 1)
	admin, err := d.openAdmin()
	if err != nil && d.upgraded {
		// Exiting now would break the inherited connections.
		d.logger.Error("continuing without admin listener", "err", err)
		admin, err = disabledAdmin(), nil
	}
	if err != nil {
		cancel() // run only releases its resources
		return errors.Join(err, run(ctx))
	}
	d.admin = admin.ln
	go func() { stopped <- run(ctx) }()
	served := make(chan error, 1)
	go func() { served <- admin.serve(d.logger) }()
	signals := make(chan os.Signal, 4)
	notify := func() { signal.Notify(signals, syscall.SIGHUP, syscall.SIGUSR1, syscall.SIGUSR2) }
	notify()
	defer signal.Stop(signals)
	d.reportStatus("Running " + d.cfg.Version)
	upgraded := make(chan error, 1)
	upgrading := false
	var wg sync.WaitGroup
	defer wg.Wait()
	for {
		select {
		case s := <-signals:
			switch sup := d.current.Load(); {
			case sup == nil:
				// This instance has never owned the node.
			case s == syscall.SIGHUP:
				d.logger.Info("reloading workloads and credentials")
				sup.Signal(syscall.SIGHUP)
			case s == syscall.SIGUSR1:
				d.logger.Info("replacing the traffic process")
				if err := sup.Replace(); err != nil {
					d.logger.Error("failed to replace traffic process", "err", err)
				}
			case !upgrading:
				upgrading = true
				wg.Go(func() { upgraded <- d.upgrade(ctx, sup) })
			}
		case err := <-upgraded:
			// A successful upgrade does not return.
			upgrading = false
			notify()
			d.logger.Error("upgrade failed; keeping current binary", "err", err, "hint", errs.From(err).Hint)
			d.reportStatus("Upgrade failed: " + err.Error())
		case err := <-served:
			// The listener failed. Exit instead of running without health checks.
			cancel()
			return errors.Join(err, <-stopped)
		case err := <-stopped:
			return errors.Join(err, admin.close(), <-served)
		}
	}
}
