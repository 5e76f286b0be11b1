//go:build linux

package replica

import (
	"errors"

	"trivet/cluster/consensus/logstore"
	"trivet/fsm"
)

// layoutVersion covers the files of a data directory, but not the commands and rows in them.
const layoutVersion = 1

// checkLatestSnapshot refuses a snapshot of a newer build. Raft would pass over it and take an older one.
func checkLatestSnapshot(snaps *logstore.Snapshots) error {
	latest := snaps.Latest()
	if latest == nil {
		return nil
	}
	_, r, err := snaps.Open(latest.ID)
	if err != nil {
		return err
	}
	defer r.Close()
	if newer, ok := errors.AsType[*fsm.NewerSnapshotError](fsm.CheckSnapshot(r)); ok {
		return newer
	}
	return nil
}
