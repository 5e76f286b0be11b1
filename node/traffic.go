package node

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/signal"
	"sync"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"golang.org/x/sys/unix"

	"trivet/internal/enroll"
	"trivet/internal/loglevel"
	"trivet/internal/pki"
	"trivet/node/control"
	"trivet/node/ipc"
	"trivet/node/traffic"
	"trivet/node/traffic/native"
	"trivet/node/traffic/steal"
	"trivet/node/workload"
	nodev1 "trivet/proto/trivet/node/v1"
)

// renewEvery is how often the certificate is read again: others than this
// process may renew it too, long before it expires.
const renewEvery = time.Minute

// RunTraffic is the traffic process. It owns the socket to the holder, and
// carries traffic until ctx ends or the holder is gone; either way it first
// gives the pods back to their apps.
func RunTraffic(ctx context.Context, socket *os.File) error {
	registry := prometheus.NewRegistry()
	own := prometheus.WrapRegistererWithPrefix("trivet_node_traffic_", registry)
	own.MustRegister(
		collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	client, welcome, beatFile, err := ipc.Connect(socket, func(w io.Writer) error { return ipc.WriteMetrics(w, registry) })
	if err != nil {
		return err
	}
	s := newSuccession(client, welcome)
	if beatFile != nil {
		shared, err := steal.AdoptBeat(beatFile)
		if err != nil {
			return errors.Join(err, client.Close())
		}
		defer shared.Close()
		s.beatMap = shared
	}

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var wg sync.WaitGroup
	defer wg.Wait()
	defer client.Close()
	var set settings
	if err := json.Unmarshal(welcome.Settings, &set); err != nil {
		return fmt.Errorf("read the holder's settings: %w", err)
	}
	logger, level, err := set.Config.newLogger(trafficProcess)
	if err != nil {
		return err
	}
	logger, closeLog := set.Config.forwardLogs(logger, level, trafficProcess)
	defer closeLog()
	listen := func() {
		wg.Go(func() {
			if err := client.Run(); err != nil {
				logger.Error("socket to the holder broke", "err", err)
			}
			cancel() // without the holder there is nothing to carry for long
		})
	}
	return carry(ctx, &wg, set, welcome, s, listen, registry, logger, level)
}

// carry makes what the traffic process works with, and runs it.
func carry(
	ctx context.Context, wg *sync.WaitGroup, set settings, welcome ipc.Welcome, s *succession,
	listen func(), registry *prometheus.Registry, logger *slog.Logger, level *loglevel.Var,
) error {
	cfg := set.Config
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
	listen()
	address := clients.Open(s.direct(ctx, &cfg, logger))
	attacher := traffic.NewAttacher(s.client, s.begin != nil)
	return traffic.Run(ctx, traffic.Config{
		Hello: &nodev1.NodeHello{
			Name: cfg.Name, BootId: welcome.BootID, Version: set.Version,
			StealBackend: welcome.Backend, StealReason: welcome.Reason, Kernel: kernel(),
			CarrierAddress: address, Modules: cfg.Modules.Enabled, Labels: cfg.Labels,
		},
		Source: sources, Pool: pool, Ledger: ledger, Held: welcome.AttachedPods,
		Attach: attacher.Attach, Detach: attacher.Detach, Replace: sources.replace,
		Beat:   func() error { return errors.Join(s.beat(), attacher.Beat()) },
		Status: board.status, AgentPort: cfg.Compat.AgentPort,
		Native: clients, Succession: s.describe(cfg.DrainTimeout.Duration(), logger),
		Logger: logger, Level: level, Registry: registry, LinkMetrics: metrics,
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
