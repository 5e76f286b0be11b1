//go:build linux

package actortree

import (
	"errors"
	"log/slog"

	"trivet/internal/actor"
	"trivet/internal/runtime/panics"
	"trivet/internal/runtime/progress"
	"trivet/node/ipc"
)

// maxTextBytes keeps the cause and the stack of a bug within one IPC message.
const maxTextBytes = 8 << 10

// NewSystem returns the actor system of a child process, which the caller must shut down. The
// supervisor can read its tree, and replaces the process after a hang or when a failure escalates.
func NewSystem(supervisor *ipc.Client, logger *slog.Logger) *actor.System {
	replace := func(cause, stack string) {
		supervisor.ReportBug(ipc.Bug{Cause: truncate(cause), Stack: truncate(stack), Fatal: true})
	}
	progress.OnHang(replace)
	system := actor.NewSystem(actor.Options{
		Logger: logger,
		OnHung: func(hung *actor.HungError) { replace(hung.Error(), hung.Stack) },
		OnEscalate: func(_ string, reason error) {
			var stack []byte
			if panicked, ok := errors.AsType[*panics.Error](reason); ok {
				stack = panicked.Stack
			}
			replace("a failure of the actor "+reason.Error(), string(stack))
		},
	})
	supervisor.SetInspector(func() any { return system.Snapshot(actor.MaxChildren) })
	return system
}

func truncate(s string) string { return s[:min(len(s), maxTextBytes)] }
