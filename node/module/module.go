// Package module implements the modules process of a node.
package module

import (
	"context"
	"log/slog"
	"net"
	"os/exec"
	"path/filepath"
	"sync"

	"github.com/google/uuid"
	"github.com/prometheus/client_golang/prometheus"

	"trivet/internal/actor"
	"trivet/internal/modbundle"
	"trivet/internal/pki"
	"trivet/internal/serverpool"
	"trivet/node/module/deploy"
	"trivet/node/module/rowapi"
	"trivet/node/module/sink/sqlite"
	"trivet/node/module/symbols"
	"trivet/node/module/worker"
	"trivet/proto/tricorder/deployer"
	"trivet/proto/tricorder/deployersvc"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/proto/trivet/module/v1/modulesvc"
)

const (
	// rowsFile is the SQLite database in the state directory.
	rowsFile = "rows.db"
)

// Config configures the modules process.
type Config struct {
	// StateDir is the node's state directory.
	StateDir string
	// TrustedKeys lists the public key files of trusted module signers. If it is
	// empty, signatures are not checked.
	TrustedKeys []string
	// WorkerCommand returns an unstarted command that calls [worker.Run].
	WorkerCommand func() *exec.Cmd
	// Actors supervises the module actors.
	Actors *actor.System
	// Pool connects to the servers.
	Pool *serverpool.Pool
	// Certs holds the node's credentials.
	Certs *pki.Source
	// Listener accepts relayed connections from users, before the TLS handshake.
	Listener net.Listener
	Registry prometheus.Registerer
	Logger   *slog.Logger
}

type process struct {
	Config
	symbols *symbols.Table
	rows    *sqlite.Store
	runs    rowapi.Runs
	workers *worker.Host
}

// Run runs the modules assigned to the node and serves their rows until ctx is done.
func Run(ctx context.Context, cfg Config) error {
	return (&process{Config: cfg, symbols: symbols.New()}).run(ctx)
}

func (m *process) run(ctx context.Context) (err error) {
	trusted, err := modbundle.ReadKeys(m.TrustedKeys)
	if err != nil {
		return err
	}
	if m.rows, err = sqlite.Open(filepath.Join(m.StateDir, rowsFile), sqlite.Options{Logger: m.Logger}); err != nil {
		return err
	}
	defer m.rows.Close()
	if err := rowapi.Register(m.Registry, &m.runs, m.rows); err != nil {
		return err
	}
	m.workers = worker.New(worker.Config{Command: m.WorkerCommand, Logger: m.Logger})
	defer m.workers.Close()
	pool, certs := m.Pool, m.Certs
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() {
		service := rowapi.New(rowapi.Config{Rows: m.rows, Runs: &m.runs, Logger: m.Logger})
		if err := service.Serve(ctx, m.Listener, certs); err != nil {
			m.Logger.Error("rows service failed", "err", err)
		}
	})
	fetch := func(ctx context.Context, digest modbundle.Digest) (raw, signature []byte, err error) {
		err = pool.Do(ctx, func(ctx context.Context, conn *serverpool.Conn) (err error) {
			raw, signature, err = modbundle.Receive(ctx, modulesvc.NewModulesClient(conn), &modulev1.PullRequest{Digest: digest.String()})
			return err
		})
		return raw, signature, err
	}
	agent, err := deploy.New(deploy.Config{
		Actors: m.Actors,
		Agent:  &deployer.Agent{Id: uuid.NewString(), NodeName: certs.Bundle().ID.Name}, Trusted: trusted, Fetch: fetch,
		Check: m.workers.Check, Start: m.runs.Track(m.start), Logger: m.Logger,
	})
	if err != nil {
		return err
	}
	defer agent.Close()
	pool.RunStream(ctx, "module", func(ctx context.Context, conn *serverpool.Conn) error {
		return agent.Serve(ctx, func(ctx context.Context) (deploy.Stream, error) {
			return deployersvc.NewModuleDeployerClient(conn).DeployModule(ctx)
		})
	})
	return nil
}

// start has a module run, and its rows kept.
func (m *process) start(ctx context.Context, b *modbundle.Bundle) (deploy.Running, error) {
	w, err := m.workers.Start(ctx, b, m.rows.Table(b.Manifest, m.symbols).Append)
	if err != nil {
		return nil, err
	}
	return w, nil
}
