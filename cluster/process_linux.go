package cluster

import (
	"context"
	"os"
	"runtime"
	"runtime/debug"

	"trivet/internal/sys/sdnotify"
	"trivet/internal/sys/timerslack"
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
	sdnotify.Ready(cfg.Logger, "Running "+cfg.Version)
	defer runtime.KeepAlive(make([]byte, heapBallast))
	return srv.Run(ctx)
}
