//go:build linux

// Package module implements the modules process of a node.
//
// Package deploy receives assignments from the manager and runs one actor per
// module. Each actor starts a child process (package worker), in which package
// instance connects the eBPF programs to the WASM guest. Rows flow from the worker
// to package sink, bypassing the actor, and package rowapi serves them to users.
// Package question has the same actors run modules for the users who watch them.
// Package profiler records CPU profiles, with an actor and a worker of its own.
package module

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"os/exec"
	"path/filepath"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/codes"

	"trivet/internal/actor"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/feature"
	"trivet/internal/module/modbundle"
	"trivet/internal/module/modinfer"
	"trivet/internal/module/modpolicy"
	"trivet/internal/rpc/serverpool"
	"trivet/internal/runtime/panics"
	"trivet/internal/sys/netns"
	"trivet/modules"
	"trivet/node/module/deploy"
	"trivet/node/module/question"
	"trivet/node/module/worker"
	"trivet/node/nodehealth"
	"trivet/node/observe/peernames"
	"trivet/node/observe/pods"
	"trivet/node/observe/profiler"
	"trivet/node/observe/rowapi"
	"trivet/node/report"
	"trivet/node/support"
	"trivet/node/workload/containerd"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/proto/trivet/module/v1/modulesvc"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/proto/trivet/node/v1/nodesvc"
)

// fetchTimeout allows a download attempt on each of three servers, within the two
// minutes that the manager waits for a result.
const fetchTimeout = 100 * time.Second

// Config configures the modules process.
type Config struct {
	// StateDir is the node's state directory.
	StateDir string
	// TrustedKeys lists the public key files of trusted module signers. If it is
	// empty, signatures are not checked.
	TrustedKeys []string
	// TrustBuiltin exempts the built-in modules.
	TrustBuiltin bool
	Sinks        SinkSettings
	// Limits holds the ceilings for modules.
	Limits modpolicy.Limits
	// WorkerCommand returns an unstarted command that calls [worker.Run].
	WorkerCommand func() *exec.Cmd
	// ProfilerCommand is as in [profiler.Config].
	ProfilerCommand func() *exec.Cmd
	// Memory and Network are as in [worker.Config].
	Memory  func() worker.Memory
	Network *netns.Handle
	// Containerd and WorkloadsFile are the optional sources of the names on rows.
	Containerd    *containerd.Settings
	WorkloadsFile string
	// WorkloadsOnly is as in [pods.Config].
	WorkloadsOnly bool
	// Actors supervises the module actors.
	Actors *actor.System
	Health *nodehealth.Tracker
	// Checks are added to the health reports.
	Checks []report.Check
	// Pool connects to the servers.
	Pool *serverpool.Pool
	// Certs holds the node's credentials.
	Certs *pki.Source
	// Listener accepts relayed connections from users, before the TLS handshake.
	Listener net.Listener
	HoldView rowapi.HoldViewFunc
	Registry prometheus.Registerer
	Logger   *slog.Logger
}

// Run runs the modules assigned to the node and serves their rows until ctx is done.
func Run(ctx context.Context, cfg Config) error {
	trusted, err := modbundle.ReadKeys(cfg.TrustedKeys)
	if err != nil {
		return fmt.Errorf("read trusted keys: %w", err)
	}
	resolver := newResolver(cfg)
	workers := worker.New(worker.Config{
		Command:  cfg.WorkerCommand,
		Limits:   cfg.Limits,
		CacheDir: filepath.Join(cfg.StateDir, "compiled"),
		Memory:   cfg.Memory,
		Network:  cfg.Network,
		LocalPID: resolver.LocalPID,
		Health:   cfg.Health,
		Logger:   cfg.Logger,
	})
	defer workers.Close()
	store, counter, router, closeSinks, err := openSinks(ctx, cfg)
	if err != nil {
		return err
	}
	defer closeSinks()
	runs := new(rowapi.Runs)
	cfg.Registry.MustRegister(runs, router)

	peerNames, stopPeers := startPeers(cfg.Pool)
	defer stopPeers()
	runner := &runner{workers: workers, pods: resolver, peers: peerNames, router: router, store: store, exiting: ctx.Done()}
	var agent *deploy.Agent
	questions := question.NewBoard(question.Config{
		Load: cfg.loadBuiltin, Start: runner.startAsked, StartJob: func(j *deploy.Job) func() { return agent.StartJob(j) },
	})
	agent, err = deploy.New(deploy.Config{
		Actors:  cfg.Actors,
		Trusted: trusted,
		Exempt:  func(b *modbundle.Bundle) bool { return cfg.TrustBuiltin && modules.IsBuiltin(b) },
		Fetch: func(ctx context.Context, digest modbundle.Digest) ([]byte, []byte, error) {
			return fetchBundle(ctx, cfg.Pool, digest)
		},
		Check:   runner.check,
		Prepare: runner.prepare,
		Start:   runs.Track(runner.startDeployed),
		OnDesiredState: func(desired *nodev1.DesiredModules) {
			runs.Retain(desired)
			questions.Update(desired.GetQuestions())
			if err := store.Reconcile(desired); err != nil {
				cfg.Logger.Error("failed to delete the rows of deleted modules", "err", err)
			}
		},
		Logger: cfg.Logger,
	})
	if err != nil {
		return err
	}
	defer agent.Close()

	profiles := profiler.NewPool(profiler.Config{Command: cfg.ProfilerCommand, Pods: resolver, Actors: cfg.Actors, Logger: cfg.Logger})
	defer profiles.Close()

	wg, ctx := panics.WithContext(ctx)
	defer wg.Stop()
	wg.Go(func() {
		// Modules keep recording even if their rows cannot be served.
		service := rowapi.New(rowapi.Config{
			Router:        router,
			Store:         store,
			Counts:        counter,
			Runs:          runs,
			Questions:     questions,
			HoldView:      cfg.HoldView,
			Record:        profiles.Record,
			Refusal:       support.Check(feature.Modules),
			RecordRefusal: support.Check(feature.Profiles),
			Logger:        cfg.Logger,
		})
		if err := service.Serve(ctx, cfg.Listener, cfg.Certs); err != nil {
			cfg.Logger.Error("rows service failed", "err", err)
		}
	})
	wg.Go(func() {
		checks := append(cfg.Checks, router.Check, report.CheckActors(cfg.Actors), report.CheckStreams("modules", cfg.Health))
		report.Run(ctx, "modules", cfg.Pool, cfg.Certs, checks...)
	})
	wg.Go(func() { questions.Run(ctx) })
	wg.Go(func() { watchRows(ctx, cfg.Health, store, filepath.Join(cfg.StateDir, rowsDir)) })
	cfg.Pool.RunStream(ctx, "module", func(ctx context.Context, conn *serverpool.Conn) error {
		return followModules(ctx, cfg.Health, conn, agent)
	})
	return nil
}

// questionPollInterval replaces the interval of a built-in module's map, which is chosen to save disk. A question
// stores nothing, and loses what the map has counted since the last poll.
const questionPollInterval = time.Second

// loadBuiltin is [question.Config.Load].
func (cfg *Config) loadBuiltin(name string, params map[string]string) (*modbundle.Bundle, error) {
	if len(cfg.TrustedKeys) > 0 && !cfg.TrustBuiltin {
		return nil, errs.Errorf(codes.PermissionDenied, "the node runs only signed modules, and the built-in ones are not signed").
			WithHint("an operator can set modules.trustBuiltin, in the chart or in the nodes' configuration")
	}
	b, err := modules.Configure(name, params)
	if err != nil || b.Manifest.Poll == nil {
		return b, err
	}
	return modinfer.Resolve(b, modinfer.Options{Name: name, Overrides: modinfer.Overrides{Interval: questionPollInterval}})
}

func newResolver(cfg Config) *pods.Resolver {
	return pods.New(pods.Config{
		Node: cfg.Certs.Credentials().ID.Name, Containerd: cfg.Containerd, WorkloadsFile: cfg.WorkloadsFile, Registry: cfg.Registry,
		WorkloadsOnly: cfg.WorkloadsOnly,
		ListOwners:    pods.AskServers(cfg.Pool),
	})
}

// startPeers returns a resolver that runs until stop is called, which should be after the
// modules have delivered their last rows.
func startPeers(pool *serverpool.Pool) (_ *peernames.Resolver, stop func()) {
	resolver := peernames.New(func(ctx context.Context, req *nodev1.ResolvePeersRequest) (resp *nodev1.ResolvePeersResponse, err error) {
		err = pool.Do(ctx, func(ctx context.Context, conn *serverpool.Conn) (err error) {
			resp, err = nodesvc.NewNodeControlClient(conn).ResolvePeers(ctx, req)
			return err
		})
		return resp, err
	})
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() { resolver.Run(ctx) })
	return resolver, func() {
		cancel()
		wg.Wait()
	}
}

// fetchBundle downloads a bundle, moving to the next server if one is down or stalls.
func fetchBundle(ctx context.Context, pool *serverpool.Pool, digest modbundle.Digest) (raw, signature []byte, err error) {
	ctx, cancel := context.WithTimeout(ctx, fetchTimeout)
	defer cancel()
	err = pool.Do(ctx, func(ctx context.Context, conn *serverpool.Conn) (err error) {
		defer time.AfterFunc(fetchTimeout, actor.AllowStall(ctx)).Stop()
		raw, signature, err = modbundle.Receive(ctx, modulesvc.NewModulesClient(conn), &modulev1.PullRequest{Digest: digest.String()})
		if errs.Code(err) == codes.DeadlineExceeded {
			// The server passes health checks, but the download stalled.
			return errs.Errorf(codes.Unavailable, "download from server %s: %w", conn, err)
		}
		return err
	})
	return raw, signature, err
}
