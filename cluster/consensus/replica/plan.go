//go:build linux

// This file makes a recovery atomic. It changes Raft's configuration through a snapshot, and several files
// beside it. A server with only the snapshot would lead alone, and still admit the users whose denials it has missed.

package replica

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/hashicorp/raft"

	"trivet/cluster/consensus/logstore"
	"trivet/internal/sys/fsutil"
)

const (
	// planFile holds a plan as JSON, from before its snapshot is stored until the plan is carried out.
	planFile = "recovery-plan"
	// donePlanFile holds the latest plan that was carried out.
	donePlanFile = "recovery-done"
)

// A plan is what a recovery does besides its snapshot. The recovery has happened exactly if that snapshot exists.
type plan struct {
	Snapshot string `json:"snapshot"`
	Epoch    uint64 `json:"epoch"`
	// Dropped has the IDs of the servers to fence, and Skipped the indexes of the entries that were left out.
	Dropped []string `json:"dropped"`
	Skipped []uint64 `json:"skipped"`
	// Operator is set if the users' certificates are to be revoked.
	Operator *Operator `json:"operator"`
}

// A plannedSnapshot saves a plan just before the snapshot that commits it.
type plannedSnapshot struct {
	raft.FSMSnapshot
	dataDir string
	plan    plan
}

// Persist implements raft.FSMSnapshot.
func (s plannedSnapshot) Persist(sink raft.SnapshotSink) error {
	s.plan.Snapshot = sink.ID()
	if err := saveJSON(filepath.Join(s.dataDir, planFile), s.plan); err != nil {
		return errors.Join(err, sink.Cancel())
	}
	return s.FSMSnapshot.Persist(sink)
}

// settleRecovery completes a recovery that has stored its snapshot, and forgets one that has not.
// Each of its steps can be repeated.
func settleRecovery(dataDir string, log *logstore.Store, snapshots *logstore.Snapshots) error {
	path := filepath.Join(dataDir, planFile)
	p, err := loadJSON[plan](path)
	if err != nil || p.Snapshot == "" {
		return err
	}
	latest := snapshots.Latest()
	if latest == nil || latest.ID != p.Snapshot {
		return os.Remove(path)
	}
	if p.Operator != nil {
		err = saveJSON(filepath.Join(dataDir, repairFile), repair{p.Epoch, *p.Operator})
	}
	err = errors.Join(err, addFenced(dataDir, p.Dropped), beginEpoch(dataDir, p.Epoch), deleteThrough(log, latest.Index))
	if err != nil {
		return fmt.Errorf("complete the recovery of %s: %w", dataDir, err)
	}
	return fsutil.Rename(path, filepath.Join(dataDir, donePlanFile))
}

// deleteThrough deletes the entries up to index, which may include some that the recovery has skipped.
func deleteThrough(log *logstore.Store, index uint64) error {
	first, err := log.FirstIndex()
	if err != nil || first == 0 {
		return err
	}
	return log.DeleteRange(first, index)
}

// loadJSON returns the value in a file, or the zero value if the file is missing.
func loadJSON[T any](path string) (value T, err error) {
	raw, err := os.ReadFile(path)
	if err == nil {
		err = json.Unmarshal(raw, &value)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return value, fmt.Errorf("load %s: %w", path, err)
	}
	return value, nil
}

func saveJSON(path string, value any) error {
	raw, err := json.Marshal(value)
	if err != nil {
		return err
	}
	return fsutil.WriteFile(path, raw, 0o600)
}
