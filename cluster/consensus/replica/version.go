//go:build linux

package replica

import (
	"errors"
	"path/filepath"

	"trivet/cluster/consensus/logstore"
	"trivet/fsm"
	"trivet/internal/format"
)

// layoutVersion covers the files of a data directory, but not the commands and rows in them. A directory
// of a later version has it in layoutFile.
const layoutVersion, layoutFile = 1, "version"

func checkLayout(dataDir string) error {
	version, err := loadNumber(filepath.Join(dataDir, layoutFile))
	if err != nil {
		return err
	}
	return format.Check("the data directory "+dataDir, int(version), layoutVersion)
}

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
