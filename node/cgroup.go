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
	"sync"
	"time"

	"trivet/internal/retry"
	"trivet/internal/sys/cgroup"
	"trivet/node/module/profiler/sampler"
	"trivet/node/module/worker"
)

const (
	// defaultModulesMemory is the memory of all modules, in bytes, on a node without a limit.
	defaultModulesMemory = 2 << 30
	// minProfilerMemory, in bytes, lets one worker of the profiler start on a small node.
	minProfilerMemory = 256 << 20
	// maxModuleThreads gives 16 threads to each of the 100 modules that a cluster may have, and
	// the rest to the modules process and the profiler.
	maxModuleThreads = 2048
	// cgroupInterval is how often the limits are set again. The container runtime overwrites
	// the container's settings when its CPUs or its size change.
	cgroupInterval = 5 * time.Second
)

// limitsWithin returns the limits of all modules together on a node that has the given ones.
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

// divideCgroup keeps the node's processes from sharing one fate until stop is called, which
// must be after they have exited. The node runs even if that fails.
func (c *Config) divideCgroup(logger *slog.Logger) (stop func()) {
	const failed = "cannot divide the node's cgroup; a process that runs out of memory may end the others"
	tree, err := cgroup.OpenSubtree()
	if err != nil {
		logger.Warn(failed, "err", err)
		return func() {}
	}
	warned := false
	apply := func() {
		if err := c.Modules.limit(tree); err != nil && !warned {
			warned = true
			logger.Warn(failed, "err", err)
		}
	}
	apply()
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() {
		for retry.Sleep(ctx, cgroupInterval) == nil {
			apply()
		}
	})
	return func() {
		cancel()
		wg.Wait()
		tree.Remove()
		tree.Close()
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
