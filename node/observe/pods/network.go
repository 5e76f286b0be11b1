//go:build linux

package pods

import (
	"fmt"
	"time"

	"trivet/internal/sys/netns"
)

// NetworkColumn names the column that holds the inode number of a network namespace. It
// leads to the pod of a row that has neither a process nor a cgroup.
const NetworkColumn = "netns_id"

const (
	// networksLifetime limits the age of a listing, because inode numbers are reused.
	networksLifetime = time.Second
	// minListing is the least time between two listings.
	minListing = 100 * time.Millisecond
)

// networks holds the oldest process of each network namespace, which in a pod is the sandbox.
type networks struct {
	// previous serves the last rows of a pod that has just ended.
	current, previous map[uint64]*task
	listed            time.Duration
}

// find returns the ID of a process in a network namespace, or 0.
func (n *networks) find(x *index, inode uint64, now time.Duration) uint32 {
	if age := now - n.listed; age > networksLifetime || (age > minListing && n.current[inode] == nil) {
		n.current, n.previous, n.listed = x.listNetworks(), n.current, now
	}
	for _, listing := range []map[uint64]*task{n.current, n.previous} {
		if t := listing[inode]; t != nil {
			return t.tid
		}
	}
	return 0
}

func (x *index) listNetworks() map[uint64]*task {
	oldest := make(map[uint64]*task)
	for _, t := range x.tasks {
		isLeader := t.start == t.process.start
		if t.end != 0 || !isLeader || t.process.localPID == 0 {
			continue
		}
		id, err := netns.Identify(fmt.Sprintf("/proc/%d/ns/net", t.process.localPID))
		if first := oldest[id.Ino]; err == nil && (first == nil || t.start < first.start) {
			oldest[id.Ino] = t
		}
	}
	return oldest
}
