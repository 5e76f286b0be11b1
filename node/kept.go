package node

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"

	"trivet/internal/loglevel"
	"trivet/node/ipc"
	"trivet/node/keep"
)

// heartbeatInterval is the heartbeat period of the auxiliary processes.
const heartbeatInterval = time.Second

// kept keeps a process that connections do not depend on, between start and stop.
type kept struct {
	*keep.Keeper
	cancel context.CancelFunc
	wg     sync.WaitGroup
}

// newKept keeps one of the node's processes, whose command is the usual one if command is
// empty.
func newKept(cfg *Config, name string, command []string, pass json.RawMessage, registry *prometheus.Registry, logger *slog.Logger) *kept {
	return &kept{Keeper: keep.New(keep.Config{
		Name: name, Command: func() *exec.Cmd { return childCommand(command, name) },
		Settings: pass, PIDFile: filepath.Join(cfg.StateDir, name+".pid"), Logger: logger, Registry: registry,
	})}
}

// start keeps a process until ctx ends or stop is called.
func (k *kept) start(ctx context.Context) {
	ctx, k.cancel = context.WithCancel(ctx)
	k.wg.Go(func() { k.Run(ctx) })
}

// stop has the process end, and waits for that.
func (k *kept) stop() {
	k.cancel()
	k.wg.Wait()
}

// childEnv is the environment of a child process.
type childEnv struct {
	cfg      *Config
	registry *prometheus.Registry
	logger   *slog.Logger
	level    *loglevel.Var
	wg       *sync.WaitGroup
}

// runChild connects an auxiliary process to the supervisor and calls run, with a
// context that is canceled when the supervisor exits. It takes ownership of socket.
func runChild(ctx context.Context, socket *os.File, name string, run func(context.Context, childEnv) error) error {
	registry := prometheus.NewRegistry()
	prometheus.WrapRegistererWithPrefix("trivet_node_"+name+"_", registry).MustRegister(
		collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	client, welcome, _, err := ipc.Connect(socket, func(w io.Writer) error { return writeMetrics(w, registry) })
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	defer client.Close()
	wg.Go(func() {
		defer cancel()
		_ = client.Run() // any result means that the supervisor is gone
	})
	var set settings
	if err := json.Unmarshal(welcome.Settings, &set); err != nil {
		return fmt.Errorf("read the node's settings: %w", err)
	}
	logger, level, err := set.Config.newLogger(name)
	if err != nil {
		return err
	}
	wg.Go(func() { sendHeartbeats(ctx, client) })
	return run(ctx, childEnv{&set.Config, registry, logger, level, &wg})
}

// sendHeartbeats runs until ctx is done or the supervisor exits.
func sendHeartbeats(ctx context.Context, client *ipc.Client) {
	tick := time.NewTicker(heartbeatInterval)
	defer tick.Stop()
	for client.Heartbeat() == nil {
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		}
	}
}
