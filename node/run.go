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

// settings is what the holder passes on to the traffic process.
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
		if logger, _, err = cfg.newLogger(holderProcess); err != nil {
			return err
		}
	}
	from, err := inherited()
	if err != nil {
		return err
	}
	if from == nil || from.Trial {
		if err := check(ctx, cfg, logger); err != nil {
			return err
		}
	}
	if from != nil && from.Trial {
		if err := from.fits(cfg); err != nil {
			return err
		}
		_, err := fmt.Println(trialPassed)
		return err
	}
	u := &upgrade{cfg: cfg, logger: logger}
	if err := u.own(from); err != nil {
		return err
	}
	defer u.lock.Close()
	logger, closeLog := cfg.logToDebug(logger, slog.LevelInfo, holderProcess)
	defer closeLog()
	u.logger = logger
	pass, err := cfg.settings()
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

// settings is what the processes of the node get from this one.
func (c *Config) settings() (json.RawMessage, error) {
	bare := *c
	bare.Token = "" // it has done its work
	pass, err := json.Marshal(settings{Config: bare, Version: c.Version})
	if err != nil {
		return nil, fmt.Errorf("pass settings on: %w", err)
	}
	return pass, nil
}

// hold makes the holder, or the one that goes on with what another program has left.
func hold(
	ctx context.Context, cfg *Config, from *inheritance, pass json.RawMessage, registry *prometheus.Registry, logger *slog.Logger,
) (*supervisor.Holder, error) {
	conf := supervisor.Config{
		Command: cfg.command, BootID: uuid.NewString(), Settings: pass, Listen: cfg.Listen,
		PIDFile: filepath.Join(cfg.StateDir, pidFile), Logger: logger, Registry: registry,
	}
	if from != nil {
		return supervisor.Continue(conf, from.Holder, from.files)
	}
	backend, why, err := choose(cfg.Steal)
	if err != nil {
		return nil, err
	}
	tables := tablesOf(cfg.StateDir)
	sweep(ctx, tables, logger)
	if backend == steal.NameNFTables {
		conf.Tables = tables
	}
	conf.Steal, conf.Reason = backend == steal.NameSkLookup, why
	return supervisor.New(conf)
}

// serve runs the holder with its admin listener, and does what signals ask for.
func serve(ctx context.Context, u *upgrade, h *supervisor.Holder, shown *metrics) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	held := make(chan error, 1)
	admin, err := openAdmin(u.cfg, u.admin, h, shown)
	if err != nil && u.continues {
		// Connections are worth more.
		u.logger.Error("the node goes on without its admin listener", "err", err)
		admin, err = noAdmin(), nil
	}
	if err != nil {
		cancel() // the holder gives back what it has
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
				u.logger.Info("reading workloads and certificates again")
				h.Signal(syscall.SIGHUP)
			case s == syscall.SIGUSR1:
				u.logger.Info("replacing the traffic process")
				if err := h.Replace(); err != nil {
					u.logger.Error("traffic process is not replaced", "err", err)
				}
			case !upgrading:
				upgrading = true
				wg.Go(func() { upgraded <- u.run(ctx, h) })
			}
		case err := <-upgraded:
			// Else another program would be here.
			upgrading = false
			listen()
			u.logger.Error("the node is not upgraded and goes on as it is", "err", err, "hint", errs.From(err).Hint)
		case err := <-served:
			// Only a broken listener gets here; the node is blind without it.
			cancel()
			return errors.Join(err, <-held)
		case err := <-held:
			return errors.Join(err, admin.close(), <-served)
		}
	}
}

// startRenewal bounds the attempt to renew a certificate that has ended before
// anything is started.
const startRenewal = 30 * time.Second

// check finds what the traffic process would only find again and again. A
// certificate that ended while the machine was off is renewed here.
func check(ctx context.Context, cfg *Config, logger *slog.Logger) error {
	certs, err := pki.OpenSource(cfg.Bundle)
	if err != nil {
		return err
	}
	if w := certs.Bundle().Warning(); w != "" {
		logger.Warn("a private key is not private", "warning", w)
	}
	rctx, cancel := context.WithTimeout(ctx, startRenewal)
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
			"the certificate in %s is %s, not that of node %q", cfg.Bundle, bundle.ID, cfg.Name).
			WithHint("set name to the name in the certificate, or bundle to the directory of this node's own")
	}
	if cfg.WorkloadsFile != "" {
		_, err = workload.Open(cfg.WorkloadsFile, cfg.Name, logger)
	}
	return err
}
