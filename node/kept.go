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

// beatEvery is the time between two heartbeats of a kept process.
const beatEvery = time.Second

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
		Name: name, Command: func() *exec.Cmd { return newProcess(command, name) },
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

// inProcess is what a kept process works with.
type inProcess struct {
	cfg      *Config
	registry *prometheus.Registry
	logger   *slog.Logger
	level    *loglevel.Var
	wg       *sync.WaitGroup
}

// runKept is the life of a kept process. It owns the socket to the node, and ends when ctx
// does or the node is gone.
func runKept(ctx context.Context, socket *os.File, name string, run func(context.Context, inProcess) error) error {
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
		_ = client.Run() // its end is the node's
	})
	var set settings
	if err := json.Unmarshal(welcome.Settings, &set); err != nil {
		return fmt.Errorf("read the node's settings: %w", err)
	}
	logger, level, err := set.Config.newLogger(name)
	if err != nil {
		return err
	}
	wg.Go(func() { beat(ctx, client) })
	return run(ctx, inProcess{&set.Config, registry, logger, level, &wg})
}

// beat tells the node that this process runs. An error is the node's end.
func beat(ctx context.Context, client *ipc.Client) {
	tick := time.NewTicker(beatEvery)
	defer tick.Stop()
	for client.Beat() == nil {
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		}
	}
}
