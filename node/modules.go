package node

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	"github.com/google/uuid"
	"google.golang.org/grpc"

	"trivet/internal/modbundle"
	"trivet/node/control"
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

// ModulesConfig says whether and how a node runs modules.
type ModulesConfig struct {
	// Enabled starts the process that does.
	Enabled bool `json:"enabled,omitempty"`
	// Trust lists files with the public keys of those whose modules run here.
	Trust []string `json:"trust,omitempty"`
	// AllowUnsigned has everything run that operators deploy.
	AllowUnsigned bool `json:"allowUnsigned,omitempty"`
}

func (m *ModulesConfig) paths() (out []*string) {
	for i := range m.Trust {
		out = append(out, &m.Trust[i])
	}
	return out
}

func (m *ModulesConfig) validate(refuse func(key, format string, args ...any)) {
	if m.Enabled && len(m.Trust) == 0 && !m.AllowUnsigned {
		refuse("modules.trust", "nobody's modules would run; name the public keys of those who sign them, or say allowUnsigned: true")
	}
}

const (
	modulesProcess = "modules"
	// moduleProcess is that of a single module, which the former starts.
	moduleProcess = "module"
	rowsFile      = "rows.db"
	// modulesMemory is what the process takes before it collects garbage without pause.
	modulesMemory = 512 << 20
	// reconnectMin and reconnectMax are the wait before another server is asked.
	reconnectMin, reconnectMax = 100 * time.Millisecond, 5 * time.Second
)

// RunModules is the process that runs modules. It owns the socket to the node, and runs
// until ctx ends or the node is gone.
func RunModules(ctx context.Context, socket *os.File) error {
	return runKept(ctx, socket, modulesProcess, func(ctx context.Context, in inProcess) error {
		if err := giveWay(modulesMemory); err != nil {
			in.logger.Warn("the process of modules has the priority of others", "err", err)
		}
		var closeLog func()
		in.logger, closeLog = in.cfg.logToDebug(in.logger, in.level, modulesProcess)
		defer closeLog()
		m := &moduleRunner{inProcess: in, symbols: symbols.New()}
		return m.run(ctx)
	})
}

// moduleRunner is what that process works with.
type moduleRunner struct {
	inProcess
	symbols *symbols.Table
	rows    *sqlite.Store
	runs    rowapi.Runs
	workers *worker.Host
}

func (m *moduleRunner) run(ctx context.Context) (err error) {
	trusted, err := modbundle.ReadKeys(m.cfg.Modules.Trust)
	if err != nil {
		return err
	}
	if m.rows, err = sqlite.Open(filepath.Join(m.cfg.StateDir, rowsFile), sqlite.Options{Logger: m.logger}); err != nil {
		return err
	}
	defer m.rows.Close()
	if err := rowapi.Register(m.registry, &m.runs, m.rows); err != nil {
		return err
	}
	m.workers = worker.New(worker.Config{Command: func() *exec.Cmd { return newProcess(nil, moduleProcess) }, Logger: m.logger})
	defer m.workers.Close()
	pool, certs, err := control.Connect(ctx, m.wg, m.cfg.Servers, m.cfg.Bundle, m.logger)
	if err != nil {
		return err
	}
	defer pool.Close()
	m.wg.Go(func() { m.serveRows(ctx, pool, certs) })
	fetch := func(ctx context.Context, o modbundle.Order) (raw, signature []byte, err error) {
		conn, err := pool.Current().Control()
		if err != nil {
			return nil, nil, err
		}
		return modbundle.Receive(ctx, modulesvc.NewModulesClient(conn), &modulev1.PullRequest{Digest: o.Digest.String()})
	}
	agent := deploy.New(deploy.Config{
		Agent: &deployer.Agent{Id: uuid.NewString(), NodeName: certs.Bundle().ID.Name}, Trusted: trusted, Fetch: fetch,
		Check: m.workers.Check, Start: m.runs.Start(m.start), Logger: m.logger,
	})
	defer func() {
		if err := agent.Close(); err != nil {
			m.logger.Warn("modules did not end well", "err", err)
		}
	}()
	backoff := control.Backoff{Min: reconnectMin, Max: reconnectMax}
	for {
		server := pool.Current()
		began := time.Now()
		err := m.serve(ctx, server, agent)
		if ctx.Err() != nil {
			return nil
		}
		if time.Since(began) > reconnectMax {
			backoff.Reset()
		}
		m.logger.Debug("no manager says what is to run", "err", control.Describe(err))
		if backoff.Wait(ctx) != nil {
			return nil
		}
	}
}

func (m *moduleRunner) serve(ctx context.Context, server *control.Server, agent *deploy.Agent) error {
	conn, err := server.Control()
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := deployersvc.NewModuleDeployerClient(conn).DeployModule(ctx, grpc.WaitForReady(false))
	if err != nil {
		return err
	}
	return agent.Serve(stream)
}

// start has a module run, and its rows kept.
func (m *moduleRunner) start(ctx context.Context, b *modbundle.Bundle) (deploy.Running, error) {
	w, err := m.workers.Start(ctx, b, m.rows.Table(b.Manifest, m.symbols).Append)
	if err != nil {
		return nil, err
	}
	return w, nil
}
