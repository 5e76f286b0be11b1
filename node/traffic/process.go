package traffic

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"os/signal"
	"sync"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sys/unix"

	"trivet/internal/enroll"
	"trivet/internal/loglevel"
	"trivet/internal/pki"
	"trivet/node/control"
	"trivet/node/ipc"
	"trivet/node/traffic/native"
	"trivet/node/traffic/steal"
	"trivet/node/workload"
	"trivet/node/workload/containerd"
	nodev1 "trivet/proto/trivet/node/v1"
)

// renewEvery is how often the certificate is read again: others than this
// process may renew it too, long before it expires.
const renewEvery = time.Minute

// ProcessConfig configures RunProcess.
type ProcessConfig struct {
	// Supervisor, Welcome and HeartbeatMap are the results of ipc.Connect.
	// RunProcess takes ownership of them.
	Supervisor   *ipc.Client
	Welcome      ipc.Welcome
	HeartbeatMap *os.File

	// These fields are documented in node.Config.
	Name, Version    string
	Labels           map[string]string
	Servers          []string
	Bundle, StateDir string
	WorkloadsFile    string
	Containerd       *containerd.Settings
	Advertise        string
	AgentPort        uint16
	ModulesEnabled   bool
	DrainTimeout     time.Duration

	Logger   *slog.Logger
	Level    *loglevel.Var
	Registry *prometheus.Registry
}

// RunProcess opens the credentials, workload sources and server pool of a traffic
// process and calls Run. It stops when ctx is done or the supervisor exits.
func RunProcess(ctx context.Context, cfg ProcessConfig) error {
	logger, registry, welcome := cfg.Logger, cfg.Registry, cfg.Welcome
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cfg.Supervisor.Close()

	s := newSuccession(cfg.Supervisor, welcome)
	if cfg.HeartbeatMap != nil {
		beat, err := steal.AdoptBeat(cfg.HeartbeatMap)
		if err != nil {
			return err
		}
		defer beat.Close()
		s.beatMap = beat
	}
	certs, err := pki.OpenSource(cfg.Bundle)
	if err != nil {
		return err
	}
	board := &notices{tell: s.client.Status}
	sources, err := openSources(ctx, &cfg, board.trouble, registry, logger)
	if err != nil {
		return err
	}
	metrics := control.NewMetrics(registry)
	ledger, err := control.OpenLedger(cfg.StateDir, metrics)
	if err != nil {
		return err
	}
	pool, err := control.NewPool(cfg.Servers, certs, logger)
	if err != nil {
		return err
	}
	defer pool.Close()
	control.RegisterPoolMetrics(registry, pool)
	inner, stop := context.WithCancel(context.WithoutCancel(ctx))
	defer stop()
	wg.Go(func() { reread(inner, sources, certs, logger) })
	wg.Go(func() {
		enroll.Keep(inner, certs, enroll.Asker(certs, func() []string { return cfg.Servers }), logger)
	})

	clients := native.New(native.Config{
		Name: cfg.Name, Certs: certs, Pool: pool, Logger: logger, Process: welcome.Process, Pass: s.pass,
	})
	s.follow(clients, logger)
	wg.Go(func() {
		defer cancel()
		if err := cfg.Supervisor.Run(); err != nil {
			logger.Error("supervisor connection failed", "err", err)
		}
	})
	address := clients.Open(s.direct(ctx, &cfg, logger))
	attacher := NewAttacher(s.client, s.begin != nil)
	return Run(ctx, Config{
		Hello: &nodev1.NodeHello{
			Name: cfg.Name, BootId: welcome.BootID, Version: cfg.Version,
			StealBackend: welcome.Backend, StealReason: welcome.Reason, Kernel: kernel(),
			CarrierAddress: address, Modules: cfg.ModulesEnabled, Labels: cfg.Labels,
		},
		Source: sources, Pool: pool, Ledger: ledger, Held: welcome.AttachedPods,
		Attach: attacher.Attach, Detach: attacher.Detach, Replace: sources.replace,
		Beat:   func() error { return errors.Join(s.beat(), attacher.Beat()) },
		Status: board.status, AgentPort: cfg.AgentPort,
		Native: clients, Succession: s.describe(cfg.DrainTimeout, logger),
		Logger: logger, Level: cfg.Level, Registry: registry, LinkMetrics: metrics,
	})
}

// reread reads workloads and certificate again when told to, and the
// certificate now and then.
func reread(ctx context.Context, source workload.Watcher, certs *pki.Source, logger *slog.Logger) {
	hup := make(chan os.Signal, 1)
	signal.Notify(hup, syscall.SIGHUP)
	defer signal.Stop(hup)
	tick := time.NewTicker(renewEvery)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-hup:
			source.Reload()
		case <-tick.C:
		}
		if err := certs.Reload(); err != nil {
			logger.Warn("certificate was not read again, the old one stays", "err", err)
		}
	}
}

// kernel returns the release of the running kernel.
func kernel() string {
	var u unix.Utsname
	if err := unix.Uname(&u); err != nil {
		return "unknown"
	}
	return unix.ByteSliceToString(u.Release[:])
}
