//go:build linux

package replica

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"trivet/fsm"
	"trivet/internal/runtime/panics"
	"trivet/internal/sys/fsutil"
	commandv1 "trivet/proto/trivet/command/v1"
)

// A Halt is the reason why a replica has stopped applying the log. Skipping an entry could make the
// replicas diverge, and exiting would end all that have the same bug.
//
// A halted replica keeps its last good state. It still stores entries and votes, so the others keep
// their quorum. To its callers, it is like a replica that is cut off: it neither leads nor knows a leader.
// A restart tries the entry again, and a snapshot from another server also ends the halt.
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

// appliedFile holds the highest index that this server has applied. After an upgrade, the new build can
// halt at an entry that the old one has acknowledged, and [Recover] must not skip that.
const appliedFile = "last-applied"

// An appliedRecord keeps appliedFile current. It overwrites a number of fixed width in place and does not
// sync, which costs little and survives any end of the process. It is not safe for concurrent use.
type appliedRecord struct {
	file    *os.File
	highest uint64
	// previous is the highest index of earlier processes. It does not change.
	previous uint64
}

func formatApplied(index uint64) []byte { return fmt.Appendf(nil, "%020d\n", index) }

// openAppliedRecord returns the record in dataDir. The caller must close its file.
func openAppliedRecord(dataDir string) (*appliedRecord, error) {
	path := filepath.Join(dataDir, appliedFile)
	highest, err := loadNumber(path)
	if err == nil && highest == 0 {
		err = fsutil.WriteFile(path, formatApplied(0), 0o600)
	}
	if err != nil {
		return nil, err
	}
	file, err := os.OpenFile(path, os.O_WRONLY, 0)
	return &appliedRecord{file: file, highest: highest, previous: highest}, err
}

// Replayed reports whether the state has all the entries that this server applied before it started. Until a
// leader says what is committed, it has only those of its latest snapshot.
func (r *Replica) Replayed() bool { return r.cfg.Machine.Root().Position().Index >= r.applied.previous }

// recordApplied is called for each entry before it is acknowledged.
func (r *Replica) recordApplied(index uint64) {
	if index <= r.applied.highest {
		return // the log is being replayed
	}
	r.applied.highest = index
	if _, err := r.applied.file.WriteAt(formatApplied(index), 0); err != nil {
		r.cfg.Logger.Warn("failed to record the last applied entry", "err", err)
	}
}
