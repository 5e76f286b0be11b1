package node

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"runtime/debug"

	"golang.org/x/sys/unix"

	"trivet/internal/actor"
	"trivet/node/control"
	nodedebug "trivet/node/debug"
	"trivet/node/debug/image"
	"trivet/node/debug/logtree"
	"trivet/node/relayclient"
)

// Names of the node's processes, as their logs have them.
const (
	holderProcess  = "holder"
	trafficProcess = "traffic"
	debugProcess   = "debug"
)

const (
	// debugMemory is what the debug process takes before it collects garbage
	// without pause, in bytes: the log tree and as much again.
	debugMemory = 256 << 20
	// debugNice and debugOOM let everybody else go first, and this process when
	// memory ends.
	debugNice = 10
	debugOOM  = "500"
)

// logToDebug returns a logger whose records also go to the debug process, if there
// is to be one, and what ends that. Without the pipe the log is what it was.
func (c *Config) logToDebug(logger *slog.Logger, level slog.Leveler, process string) (*slog.Logger, func()) {
	if !c.Debug.Enabled {
		return logger, func() {}
	}
	return nodedebug.ForwardLogs(logger, level, c.StateDir, process)
}

// RunDebug is the debug process. It owns the socket to the node, and serves until
// ctx ends or the node is gone.
func RunDebug(ctx context.Context, socket *os.File) error {
	return runKept(ctx, socket, debugProcess, func(ctx context.Context, in inProcess) error {
		logs := logtree.New(logtree.Config{})
		logger := nodedebug.CaptureLogs(in.logger, in.level, logs, debugProcess)
		if err := giveWay(debugMemory); err != nil {
			logger.Warn("failed to lower process priority", "err", err)
		}
		actors := actor.NewSystem(actor.Options{Logger: logger})
		in.registry.MustRegister(actors.Collector("trivet_node_debug"))
		p := nodedebug.Process{
			Settings: in.cfg.Debug, StateDir: in.cfg.StateDir,
			Logs: logs, Siblings: []string{holderProcess, trafficProcess, modulesProcess},
			Actors: actors, Logger: logger, Registry: in.registry,
		}
		if c := in.cfg.Containerd; c != nil {
			p.Containerd = &image.Loader{Address: c.Address}
		}
		pool, certs, err := control.Connect(ctx, in.wg, in.cfg.Servers, in.cfg.Bundle, logger)
		if err != nil {
			return err
		}
		defer pool.Close()
		return p.Run(ctx, relayclient.ListenDebug(ctx, in.wg, pool, logger), certs)
	})
}

// giveWay has the scheduler prefer all other processes, and the kernel end this one
// first when memory does.
func giveWay(memory int64) error {
	debug.SetMemoryLimit(memory)
	// The process is alone in its group, whose threads this is for.
	return errors.Join(
		unix.Setpriority(unix.PRIO_PGRP, 0, debugNice),
		os.WriteFile("/proc/self/oom_score_adj", []byte(debugOOM), 0o644))
}
