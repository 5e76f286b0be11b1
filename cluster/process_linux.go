package cluster

import (
	"context"
	"os"
	"runtime"
	"runtime/debug"
	"syscall"
	"time"

	"trivet/internal/sys/sdnotify"
)

// heapBallast is allocated and never touched. The live heap of a small cluster is a few
// MiB, so a busy server would otherwise collect garbage many times a second.
const heapBallast = 24 << 20

// timerSlack is how late the kernel may end the server's sleeps; see prctl(2). After
// every disk sync, the Go runtime's monitor thread polls in sleeps of 20 µs. On a virtual
// machine, those wakeups take a tenth of a busy server's CPU time.
const timerSlack = 500 * time.Microsecond

// setTimerSlack applies timerSlack to all current and future threads. It fails in a
// build with cgo.
func setTimerSlack() error {
	if _, _, errno := syscall.AllThreadsSyscall(syscall.SYS_PRCTL, syscall.PR_SET_TIMERSLACK, uintptr(timerSlack), 0); errno != 0 {
		return errno
	}
	return nil
}

// RunProcess runs a server as the only work of this process until ctx is done. It tunes
// the process and tells systemd when the server has started. cfg.Logger must be set.
func RunProcess(ctx context.Context, cfg Config) error {
	if err := setTimerSlack(); err != nil {
		cfg.Logger.Debug("failed to set timer slack", "err", err)
	}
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
