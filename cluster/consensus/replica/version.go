//go:build linux

package replica

import (
	"errors"
	"fmt"

	"github.com/hashicorp/go-hclog"

	"trivet/cluster/consensus/logstore"
	"trivet/fsm"
)

// layoutVersion covers the files of a data directory, but not the commands and rows in them.
const layoutVersion = 1

// openSnapshots refuses a store whose latest snapshot is from a newer build. Raft would pass over that one
// and take an older one.
func openSnapshots(dir string, logger hclog.Logger) (*logstore.Snapshots, error) {
	snaps, err := logstore.OpenSnapshots(dir, snapshotsKept, logger)
	if err != nil || snaps.Latest() == nil {
		return snaps, err
	}
	_, r, err := snaps.Open(snaps.Latest().ID)
	if err != nil {
		return nil, errors.Join(err, snaps.Close())
	}
	defer r.Close()
	if newer, ok := errors.AsType[*fsm.NewerSnapshotError](fsm.CheckSnapshot(r)); ok {
		return nil, errors.Join(fmt.Errorf("open %s: %w", dir, newer), snaps.Close())
	}
	return snaps, nil
}
