//go:build linux

package replica

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"trivet/fsm"
	"trivet/internal/runtime/panics"
	commandv1 "trivet/proto/trivet/command/v1"
)

// A Halt is the reason why a replica has stopped applying the log. Skipping an entry could make the
// replicas diverge, and exiting would end all that have the same bug.
//
// A halted replica keeps its last good state. It still stores entries and votes, so the others keep
// their quorum. To its callers, it is like a replica that is cut off: it neither leads nor knows a leader.
// A restart tries the entry again, and a snapshot from another server also ends the halt.
// See [Halt.IsFork] for the exception.
type Halt struct {
	// Index identifies the entry. It is 0 if a snapshot could not be loaded.
	Index uint64
	// Operations and Identities are those of the entry's commands, without repetitions.
	Operations, Identities []string
	// Cause is a [*panics.Error], or the error of the decoder or the state machine.
	Cause error
}

func newHalt(index uint64, entry *commandv1.Entry, cause error) *Halt {
	h := &Halt{Index: index, Cause: cause}
	add := func(list *[]string, s string) {
		if s != "" && !slices.Contains(*list, s) {
			*list = append(*list, s)
		}
	}
	for _, c := range entry.GetCommands() {
		add(&h.Operations, fsm.OperationName(c))
		add(&h.Identities, c.GetIdentity())
	}
	return h
}

// Error names the entry. Any user may see it, so it omits the identities and the cause.
func (h *Halt) Error() string {
	switch {
	case h.NeedsUpgrade():
		return "cannot apply the log: " + h.Cause.Error()
	case h.IsFork() && len(h.Operations) > 0:
		return fmt.Sprintf("%s, such as %s from log entry %d on", h.Cause, strings.Join(h.Operations, ", "), h.Index)
	case h.IsFork():
		return h.Cause.Error()
	case h.Index == 0:
		return "cannot load a snapshot of the state"
	case len(h.Operations) == 0:
		return fmt.Sprintf("cannot apply log entry %d", h.Index)
	}
	return fmt.Sprintf("cannot apply log entry %d (%s)", h.Index, strings.Join(h.Operations, ", "))
}

// NeedsUpgrade reports whether the entry is sound, but comes from a newer version. h may be nil.
func (h *Halt) NeedsUpgrade() bool {
	return h != nil && errors.As(h.Cause, new(*fsm.UnknownCommandError))
}

// Halted returns the reason why this replica has stopped applying the log, or nil.
func (r *Replica) Halted() *Halt { return r.adapter.halt.Load() }

// SnapshotPanic returns the panic of the latest attempt to write a snapshot, or nil. Until
// one succeeds, the log is not compacted.
func (r *Replica) SnapshotPanic() *panics.Error { return r.adapter.snapshotPanic.Load() }

// reportHalt announces the start of a halt, or its end if h is nil.
func (r *Replica) reportHalt(h *Halt) {
	if h == nil {
		r.cfg.Logger.Info("applying the log again, from a snapshot")
	} else {
		r.cfg.Logger.With("reason", h.Error(), "identities", h.Identities).
			Error("stopped applying the log; run `trivet doctor`", panics.Attrs(h.Cause)...)
	}
	select {
	case r.haltChanged <- struct{}{}:
	default:
	}
}
