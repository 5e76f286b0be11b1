package traffic

import (
	"context"
	"log/slog"
	"sync"

	"github.com/prometheus/client_golang/prometheus"

	"trivet/node/ipc"
	"trivet/node/workload"
	"trivet/node/workload/containerd"
)

// sources are what the configuration names to tell what runs here.
type sources struct {
	workload.Watcher
	// replace pauses containers; nil: no source can.
	replace func(uid string, containers []string) <-chan error
}

// openSources opens them. trouble is told when one does not answer any more.
func openSources(
	ctx context.Context, cfg *ProcessConfig, trouble func(error), registry *prometheus.Registry, logger *slog.Logger,
) (*sources, error) {
	var all []workload.Watcher
	out := &sources{}
	if cfg.WorkloadsFile != "" {
		file, err := workload.Open(cfg.WorkloadsFile, cfg.Name, logger)
		if err != nil {
			return nil, err
		}
		registry.MustRegister(prometheus.NewCounterFunc(prometheus.CounterOpts{
			Name: "trivet_node_workload_files_refused_total",
			Help: "Times that a changed workload file was wrong and the old content stayed.",
		}, func() float64 { return float64(file.Rejected()) }))
		all = append(all, file)
	}
	if cfg.Containerd != nil {
		source, err := containerd.Open(ctx, containerd.Config{
			Settings: *cfg.Containerd, Node: cfg.Name, Dir: cfg.StateDir, State: trouble, Logger: logger, Registry: registry,
		})
		if err != nil {
			return nil, err
		}
		out.replace = source.Replace
		all = append(all, source)
	}
	if out.Watcher = all[0]; len(all) > 1 {
		out.Watcher = workload.Join(logger, all...)
	}
	return out, nil
}

// notices adds to the status of a traffic process what is wrong beside it.
type notices struct {
	tell func(ipc.Status) error

	mu  sync.Mutex
	now ipc.Status // guarded by mu
}

func (n *notices) status(s ipc.Status) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	s.Warning = n.now.Warning
	n.now = s
	return n.tell(s)
}

func (n *notices) trouble(err error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.now.Warning = ""
	if err != nil {
		n.now.Warning = err.Error()
	}
	// It fails when the holder is gone, which ends this process.
	_ = n.tell(n.now)
}
