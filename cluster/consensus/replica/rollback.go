//go:build linux

package replica

import (
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
)

// A Rollback describes a follower that no longer had entries which it had acknowledged.
type Rollback struct {
	Address            string
	Acknowledged, Last uint64 // log indexes
	Time               time.Time
}

// LastRollback returns the latest rollback that this replica saw as the leader, or nil.
func (r *Replica) LastRollback() *Rollback { return r.rollbacks.last.Load() }

// A rollbackDetector watches a leader's replication. Within a term, a follower's log never
// shrinks below an entry that it has acknowledged, unless its disk was replaced with a copy.
type rollbackDetector struct {
	logger *slog.Logger
	acks   sync.Map // from a server's ID to a Position with the leader's term
	last   atomic.Pointer[Rollback]
}

// acknowledged returns the last index that a follower acknowledged in term, or 0.
func (d *rollbackDetector) acknowledged(id raft.ServerID, term uint64) uint64 {
	if p, ok := d.acks.Load(id); ok && p.(Position).Term == term {
		return p.(Position).Index
	}
	return 0
}

// observe takes a follower's response. Heartbeats run beside replication, so acknowledged
// must have been read before the request was sent.
func (d *rollbackDetector) observe(
	id raft.ServerID, address raft.ServerAddress, acknowledged uint64, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) {
	// A later leader may shorten the log.
	if resp.LastLog < acknowledged && resp.Term <= req.Term {
		d.acks.Delete(id)
		d.last.Store(&Rollback{Address: string(address), Acknowledged: acknowledged, Last: resp.LastLog, Time: time.Now()})
		d.logger.Warn("a server lost log entries that it had acknowledged",
			"address", address, "acknowledged", acknowledged, "last", resp.LastLog)
	}
	if n := len(req.Entries); resp.Success && n > 0 {
		d.acks.Store(id, Position{Term: req.Term, Index: req.Entries[n-1].Index})
	}
}
