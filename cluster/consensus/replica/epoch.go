//go:build linux

package replica

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/hashicorp/raft"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/sys/fsutil"
)

const (
	// epochFile holds the restore epoch that [Recover] chose. The server commits it through
	// the log: survivors that each changed their own state could diverge.
	epochFile = "recovery-epoch"
	// repairFile holds the epoch of the latest recovery that may have lost writes, and its Operator, as JSON.
	repairFile = "recovered-by"
	// droppedFile holds the name of the server that has told this one that it is out, and then deniedMarker
	// if the reason is not a recovery.
	droppedFile  = "dropped-by"
	deniedMarker = " denied"
)

func loadEpoch(dir string) (uint64, error) { return loadNumber(filepath.Join(dir, epochFile)) }

// loadNumber returns the number in a file, or 0 if the file is missing.
func loadNumber(path string) (uint64, error) {
	raw, err := os.ReadFile(path)
	if errors.Is(err, os.ErrNotExist) {
		return 0, nil
	}
	if err != nil {
		return 0, err
	}
	n, err := strconv.ParseUint(strings.TrimSpace(string(raw)), 10, 64)
	if err != nil {
		return 0, fmt.Errorf("parse %s: %w", path, err)
	}
	return n, nil
}

// beginEpoch makes the server in dir start with at least the given epoch, even if another
// recovery has dropped it.
func beginEpoch(dir string, epoch uint64) error {
	if err := fsutil.WriteFile(filepath.Join(dir, epochFile), fmt.Appendln(nil, epoch), 0o600); err != nil {
		return err
	}
	if err := os.Remove(filepath.Join(dir, droppedFile)); !errors.Is(err, os.ErrNotExist) {
		return err
	}
	return nil
}

// An Operator is the one user whose certificates outlast a recovery. The zero value is nobody.
type Operator struct {
	URI string `json:"uri"`
	// Cutoff is the generation from which they do.
	Cutoff int64 `json:"cutoff"`
}

// A repair is the content of repairFile.
type repair struct {
	Epoch    uint64   `json:"epoch"`
	Operator Operator `json:"operator"`
}

// PendingRepair reports whether the state has yet to revoke the users' certificates after a recovery,
// and returns the operator to spare.
func (r *Replica) PendingRepair() (_ Operator, pending bool) {
	return r.repair.Operator, r.repair.Epoch > r.cfg.Machine.Root().Meta().GetRestoreEpoch()
}

// Epoch returns the restore epoch of the state, or the epoch of a recovery if it is higher and
// so has yet to be committed.
func (r *Replica) Epoch() uint64 {
	return max(r.recoveryEpoch, r.cfg.Machine.Root().Meta().GetRestoreEpoch())
}

// ListDropped returns the IDs of the servers that a recovery on this server dropped.
func (r *Replica) ListDropped() []string {
	return slices.DeleteFunc(slices.Clone(r.book.fenced), func(id string) bool { return !r.book.isFenced(raft.ServerID(id)) })
}

// MarkDropped records that the named server was recovered without this one, or knows it to be denied, so that [Open]
// fails from now on. It returns the error with which the process must exit.
func (r *Replica) MarkDropped(by string, denied bool) error {
	if denied {
		by += deniedMarker
	}
	r.SetSilent(true)
	if err := fsutil.WriteFile(filepath.Join(r.cfg.DataDir, droppedFile), fmt.Appendln(nil, by), 0o600); err != nil {
		r.cfg.Logger.Error("failed to record the removal; do not start this server again", "err", err)
	}
	return droppedError(r.cfg.DataDir, by)
}

func checkNotDropped(dir string) error {
	by, err := os.ReadFile(filepath.Join(dir, droppedFile))
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	return droppedError(dir, strings.TrimSpace(string(by)))
}

func droppedError(dir, by string) error {
	if name, denied := strings.CutSuffix(by, deniedMarker); denied {
		return errs.Errorf(codes.FailedPrecondition, "%s reports that this server is denied", name).
			WithHint(`move %s aside, and follow "Replace a server" in docs/guides/upgrade.md`, dir)
	}
	return errs.Errorf(codes.FailedPrecondition, "the cluster was recovered on %s without this server", by).
		WithHint("to add it again, move %s aside and start it with `join` in its configuration; "+
			"keep that directory while you may need the writes that the recovery has lost", dir)
}
