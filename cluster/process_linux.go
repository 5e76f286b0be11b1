package cluster

import (
	"context"
	"os"
	"runtime"
	"runtime/debug"
	"time"

	"trivet/cluster/listener"
	"trivet/fsm"
	"trivet/internal/runtime/panics"
	"trivet/internal/sys/sdnotify"
	"trivet/internal/sys/timerslack"
	"trivet/internal/timing/tick"
)

// heapBallast is allocated and never touched. The live heap of a small cluster is a few
// MiB, so a busy server would otherwise collect garbage many times a second.
const heapBallast = 24 << 20

// RunProcess runs a server as the only work of this process until ctx is done. It tunes
// the process and tells systemd when the server has started. cfg.Logger must be set.
func RunProcess(ctx context.Context, cfg Config) error {
	timerslack.Raise()
	if os.Getenv("GOMEMLIMIT") == "" {
		debug.SetMemoryLimit(cgroupMemoryLimit(os.DirFS("/")) / 100 * heapPercent)
	}
	srv, err := Start(cfg)
	if err != nil {
		return err
	}
	if os.Getenv("GOGC") == "" {
		go panics.Rerun(ctx, func(ctx context.Context) {
			tightenHeap(ctx, func() int { return srv.machine.Root().Len(fsm.TableNodes) })
		})
	}
	sdnotify.Ready(cfg.Logger, "Running "+cfg.Version)
	defer runtime.KeepAlive(make([]byte, heapBallast))
	return srv.Run(ctx)
}

// tightenHeap has garbage collected sooner once the cluster is large. Its memory is then mostly connections
// and their stacks, which make little garbage, and room for as much again would be wasted.
func tightenHeap(ctx context.Context, nodes func() int) {
	const gcPercent = 40
	for nodes() < listener.ManyNodes {
		if tick.Wait(ctx, time.Second) != nil {
			return
		}
	}
	debug.SetGCPercent(gcPercent)
}
