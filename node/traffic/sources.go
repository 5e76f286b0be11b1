//go:build linux

package traffic

import (
	"context"
	"sync"

	"trivet/internal/health"
	"trivet/node/ipc"
	"trivet/node/report"
	"trivet/node/traffic/drops"
	"trivet/node/workload"
	"trivet/node/workload/containerd"
)

// sources combines the configured workload sources.
type sources struct {
	workload.Watcher
	// replace pauses containers. It is nil if no source supports that.
	replace func(uid string, containers []string) <-chan error
	// release leaves the paused containers to the next process. It is nil if replace is.
	release func()
	// close resumes the containers that were not released.
	close func()
	// file is nil if the node has no workload file.
	file *workload.File
}

// checkFile is a report.Check. It omits the error, which can quote an environment.
func (s *sources) checkFile() []health.Check {
	if s.file == nil || !s.file.IsInvalid() {
		return nil
	}
	return report.Describe("workloads", true,
		"the workload file is invalid or missing; the node uses its last valid version and cannot restart")
}

// openSources opens the workload sources. onHealth receives an error when one
// becomes unreachable, and nil when it recovers.
func openSources(ctx context.Context, cfg *ProcessConfig, activated <-chan struct{}, onHealth func(error)) (*sources, error) {
	var all []workload.Watcher
	out := &sources{close: func() {}}
	if cfg.WorkloadsFile != "" {
		file, err := workload.Open(cfg.WorkloadsFile, cfg.Name, cfg.Logger)
		if err != nil {
			return nil, err
		}
		drops.Export(cfg.Registry, "workload_file", file.Rejected)
		all, out.file = append(all, file), file
	}
	if cfg.Containerd != nil {
		source, err := containerd.Open(ctx, containerd.Config{
			Settings: *cfg.Containerd, Node: cfg.Name, Dir: cfg.StateDir, State: onHealth, Logger: cfg.Logger, Registry: cfg.Registry,
			Activated: activated, OwnPod: cfg.OwnPod,
		})
		if err != nil {
			return nil, err
		}
		out.replace, out.release, out.close = source.Replace, source.Release, source.Close
		all = append(all, source)
	}
	out.Watcher = all[0]
	if len(all) > 1 {
		out.Watcher = workload.Join(cfg.Logger, all...)
	}
	return out, nil
}

// A statusMerger adds workload source warnings to the process status.
type statusMerger struct {
	send func(ipc.Status) error

	mu      sync.Mutex
	current ipc.Status // guarded by mu
}

func (n *statusMerger) setStatus(s ipc.Status) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	s.Warning = n.current.Warning
	n.current = s
	return n.send(s)
}

func (n *statusMerger) setWarning(err error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.current.Warning = ""
	if err != nil {
		n.current.Warning = err.Error()
	}
	// This fails only if the supervisor has exited, which stops the process.
	_ = n.send(n.current)
}

// checkSources is a report.Check.
func (n *statusMerger) checkSources() []health.Check {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.current.Warning == "" {
		return nil
	}
	return report.Describe("workloads", true, "%s", n.current.Warning)
}
