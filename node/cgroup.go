//go:build linux

package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"time"

	"trivet/internal/sys/cgroup"
	"trivet/internal/timing/retry"
	"trivet/node/module/worker"
	"trivet/node/observe/profiler/sampler"
)

const (
	// defaultModulesMemory is the memory of all modules, in bytes, on a node without a limit.
	defaultModulesMemory = 2 << 30
	// minProfilerMemory, in bytes, lets one worker of the profiler start on a small node.
	minProfilerMemory = 256 << 20
	// maxModuleThreads gives 16 threads to each of the 100 modules that a cluster may have, and
	// the remaining threads to the modules process and the profiler.
	maxModuleThreads = 2048
	// cgroupInterval is how often the limits are set again. The container runtime overwrites
	// the container's settings when its CPUs or its size change.
	cgroupInterval = 5 * time.Second
)

// limitsWithin returns the limits of all modules together on a node that has the given limits.
// By default, they leave at least half to the other processes.
func (m *ModulesConfig) limitsWithin(node cgroup.Limits) cgroup.Limits {
	memory := node.Memory / 2
	if node.Memory == cgroup.Unlimited {
		memory = defaultModulesMemory
	}
	memory = cmp.Or(int64(m.MaxMemoryMiB)<<20, memory)
	return cgroup.Limits{
		Memory: memory, CappedMemory: max(memory/2, minProfilerMemory),
		Tasks: min(maxModuleThreads, node.Tasks/2),
	}
}

func (m *ModulesConfig) limit(tree *cgroup.Subtree) error {
	node, _ := tree.Limits()
	return tree.Limit(m.limitsWithin(node))
}

// A cgroupDivision keeps the node's processes from sharing one fate. After a reload, several
// daemons are in one cgroup, and only the node's owner may maintain or remove the division.
type cgroupDivision struct {
	tree    *cgroup.Subtree // nil if the cgroup is not divided
	modules *ModulesConfig
	logger  *slog.Logger
	warned  bool
}

// divideCgroup divides the node's cgroup if that is its own. The node runs even if this fails.
func (c *Config) divideCgroup(logger *slog.Logger) *cgroupDivision {
	d := &cgroupDivision{modules: &c.Modules, logger: logger}
	if !c.OwnCgroup {
		return d
	}
	var err error
	d.tree, err = cgroup.OpenSubtree()
	if err == nil {
		err = d.modules.limit(d.tree)
	}
	d.warnOnce(err)
	return d
}

func (d *cgroupDivision) warnOnce(err error) {
	if err != nil && !d.warned {
		d.warned = true
		d.logger.Warn("cannot divide the node's cgroup; a process that runs out of memory may end the others", "err", err)
	}
}

// maintain sets the limits again and again until ctx is done.
func (d *cgroupDivision) maintain(ctx context.Context) {
	for d.tree != nil && retry.Sleep(ctx, cgroupInterval) == nil {
		d.warnOnce(d.modules.limit(d.tree))
	}
}

// remove undoes the division. The node's other processes must have exited.
func (d *cgroupDivision) remove() {
	if d.tree != nil {
		d.tree.Remove()
	}
}

func (d *cgroupDivision) close() {
	if d.tree != nil {
		d.tree.Close()
	}
}

// A limitedGroup is the cgroup of the modules process and its workers. The zero value
// stands for none.
type limitedGroup struct {
	tree *cgroup.Subtree
	// err is the reason why some or all limits do not apply.
	err error
}

// enterLimitedGroup moves this process into the cgroup of the modules.
func enterLimitedGroup(m *ModulesConfig) limitedGroup {
	tree, err := cgroup.OpenSubtree()
	if err != nil {
		return limitedGroup{err: err}
	}
	// The supervisor has set the limits, but this process reports a failure to the servers.
	return limitedGroup{tree, cmp.Or(m.limit(tree), tree.Enter(cgroup.Shared))}
}

// RunProfiler is the entry point of a worker of the profiler; see [sampler.Run]. The programs that
// it reads decide how much kernel memory it takes, in eBPF maps, page tables and the holes of
// files. The OOM killer sees none of that, and the last two outlive the worker.
func RunProfiler(ctx context.Context, socket *os.File) error {
	if os.Getenv(cappedVariable) != "" {
		tree, err := cgroup.OpenSubtree()
		if err == nil {
			err = tree.Enter(cgroup.Capped)
			tree.Close()
		}
		if err != nil {
			return errors.Join(fmt.Errorf("limit memory: %w", err), socket.Close())
		}
	}
	return sampler.Run(ctx, socket)
}

// cappedVariable tells a worker of the profiler that the node's cgroup is divided.
const cappedVariable = "TRIVET_CAPPED"

func (g limitedGroup) profilerCommand() *exec.Cmd {
	cmd := childCommand(nil, profilerProcess)
	if g.tree != nil && g.err == nil {
		cmd.Env = append(cmd.Env, cappedVariable+"=1")
	}
	return cmd
}

func (g limitedGroup) memory() worker.Memory {
	if g.tree == nil {
		return worker.Memory{}
	}
	_, limits := g.tree.Limits()
	if limits.Memory == cgroup.Unlimited {
		return worker.Memory{}
	}
	return worker.Memory{LimitMiB: int(limits.Memory >> 20), OOMKills: g.tree.OOMKills(cgroup.Shared)}
}

func (g limitedGroup) close() {
	if g.tree != nil {
		g.tree.Close()
	}
}
