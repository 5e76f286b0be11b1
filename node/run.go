package node

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/signal"
	"path/filepath"
	"sync"
	"syscall"
	"time"

	"github.com/google/uuid"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"google.golang.org/grpc/codes"

	"trivet/internal/enroll"
	"trivet/internal/errs"
	"trivet/internal/pki"
	"trivet/node/supervisor"
	"trivet/node/traffic/steal"
	"trivet/node/workload"
)

// pidFile is where the traffic process's id is kept, in the state directory.
const pidFile = "traffic.pid"

// settings is the payload that the supervisor passes to its children.
type settings struct {
	Config  Config `json:"config"`
	Version string `json:"version"`
}

// Run is the node: it holds, and keeps a traffic process, until ctx ends. What
// is wrong with the configuration, the certificate or the workload file is
// found before anything is started.
func Run(ctx context.Context, cfg *Config) (err error) {
	if err := cfg.Validate(); err != nil {
		return err
	}
	logger := cfg.Logger
	if logger == nil {
		if logger, _, err = cfg.newLogger(supervisorProcess); err != nil {
			return err
		}
	}
	from, err := readUpgradeHeader()
	if err != nil {
		return err
	}
	if from == nil || from.Preflight {
		if err := preflight(ctx, cfg, logger); err != nil {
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
	u := &daemon{cfg: cfg, logger: logger}
	if err := u.acquireState(from); err != nil {
		return err
	}
	defer u.lock.Close()
	logger, closeLog := cfg.forwardLogs(logger, slog.LevelInfo, supervisorProcess)
	defer closeLog()
	u.logger = logger
	pass, err := cfg.marshalSettings()
	if err != nil {
		return err
	}
	registry := prometheus.NewRegistry()
	registry.MustRegister(
		collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	h, err := hold(ctx, cfg, from, pass, registry, logger)
	if err != nil {
		return err
	}
	logger.Info("node starts", "version", cfg.Version, "backend", h.Backend(), "continues", from != nil)
	shown := &metrics{own: registry, processes: []func(context.Context) ([]byte, error){h.Metrics}}
	if cfg.Debug.Enabled {
		u.kept = append(u.kept, newKept(cfg, debugProcess, cfg.DebugCommand, pass, registry, logger))
	}
	if cfg.Modules.Enabled {
		u.kept = append(u.kept, newKept(cfg, modulesProcess, cfg.ModulesCommand, pass, registry, logger))
	}
	for _, k := range u.kept {
		shown.processes = append(shown.processes, k.Metrics)
		k.start(ctx)
		defer k.stop()
	}
	return serve(ctx, u, h, shown)
}

func (c *Config) marshalSettings() (json.RawMessage, error) {
	redacted := *c
	redacted.Token = "" // needed only for enrollment
	data, err := json.Marshal(settings{Config: redacted, Version: c.Version})
	if err != nil {
		return nil, fmt.Errorf("encode settings: %w", err)
	}
	return data, nil
}

// hold makes the holder, or the one that goes on with what another program has left.
func hold(
	ctx context.Context, cfg *Config, from *upgradeHeader, pass json.RawMessage, registry *prometheus.Registry, logger *slog.Logger,
) (*supervisor.Supervisor, error) {
	conf := supervisor.Config{
		Command: cfg.command, BootID: uuid.NewString(), Settings: pass, Listen: cfg.Listen,
		PIDFile: filepath.Join(cfg.StateDir, pidFile), Logger: logger, Registry: registry,
	}
	if from != nil {
		return supervisor.Restore(conf, from.Supervisor, from.files)
	}
	backend, why, err := chooseBackend(cfg.Steal)
	if err != nil {
		return nil, err
	}
	tables := tablePrefix(cfg.StateDir)
	removeStaleTables(ctx, tables, logger)
	if backend == steal.NameNFTables {
		conf.TablePrefix = tables
	}
	conf.SkLookup, conf.Reason = backend == steal.NameSkLookup, why
	return supervisor.New(conf)
}

// serve runs the supervisor and the admin server, and handles signals.
func serve(ctx context.Context, u *daemon, h *supervisor.Supervisor, shown *metrics) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	held := make(chan error, 1)
	admin, err := openAdmin(u.cfg, u.admin, h, shown)
	if err != nil && u.upgraded {
		// Exiting now would break the inherited connections.
		u.logger.Error("continuing without admin listener", "err", err)
		admin, err = disabledAdmin(), nil
	}
	if err != nil {
		cancel() // Run only releases its resources
		return errors.Join(err, h.Run(ctx))
	}
	u.admin = admin.ln
	go func() { held <- h.Run(ctx) }()
	served := make(chan error, 1)
	go func() { served <- admin.serve(u.logger) }()
	signals := make(chan os.Signal, 4)
	listen := func() { signal.Notify(signals, syscall.SIGHUP, syscall.SIGUSR1, syscall.SIGUSR2) }
	listen()
	defer signal.Stop(signals)
	upgraded := make(chan error, 1)
	upgrading := false
	var wg sync.WaitGroup
	defer wg.Wait()
	for {
		select {
		case s := <-signals:
			switch {
			case s == syscall.SIGHUP:
				u.logger.Info("reloading workloads and credentials")
				h.Signal(syscall.SIGHUP)
			case s == syscall.SIGUSR1:
				u.logger.Info("replacing the traffic process")
				if err := h.Replace(); err != nil {
					u.logger.Error("failed to replace traffic process", "err", err)
				}
			case !upgrading:
				upgrading = true
				wg.Go(func() { upgraded <- u.upgrade(ctx, h) })
			}
		case err := <-upgraded:
			// A successful upgrade does not return.
			upgrading = false
			listen()
			u.logger.Error("upgrade failed; keeping current binary", "err", err, "hint", errs.From(err).Hint)
		case err := <-served:
			// The listener failed. Exit instead of running without health checks.
			cancel()
			return errors.Join(err, <-held)
		case err := <-held:
			return errors.Join(err, admin.close(), <-served)
		}
	}
}

// renewTimeout bounds certificate renewal at startup.
const renewTimeout = 30 * time.Second

// preflight detects errors that would make the traffic process crash in a loop. It
// also renews a certificate that expired while the machine was off.
func preflight(ctx context.Context, cfg *Config, logger *slog.Logger) error {
	certs, err := pki.OpenSource(cfg.Bundle)
	if err != nil {
		return err
	}
	if w := certs.Bundle().Warning(); w != "" {
		logger.Warn("private key has unsafe permissions", "warning", w)
	}
	rctx, cancel := context.WithTimeout(ctx, renewTimeout)
	defer cancel()
	if err := enroll.Refresh(rctx, certs, cfg.Servers); err != nil {
		return err
	}
	bundle := certs.Bundle()
	if err := bundle.ValidAt(time.Now()); err != nil {
		return err
	}
	if bundle.ID.Role != pki.RoleNode || bundle.ID.Name != cfg.Name {
		return errs.New(codes.FailedPrecondition, "WRONG_CERTIFICATE",
			"certificate in %s identifies %s, not node %q", cfg.Bundle, bundle.ID, cfg.Name).
			WithHint("set name to match the certificate, or set bundle to this node's credentials directory")
	}
	if cfg.WorkloadsFile != "" {
		_, err = workload.Open(cfg.WorkloadsFile, cfg.Name, logger)
	}
	return err
}
