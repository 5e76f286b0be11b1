//go:build linux

package health

import (
	"context"
	"log/slog"
	"time"

	"trivet/internal/timing/tick"
)

const (
	// contactTimeout is how long a server stays ready without leader contact.
	contactTimeout = 5 * time.Second
	// isolationTimeout is how long a server may lack a leader before it counts as
	// isolated. Upstream Telepresence clients time out a keepalive after 15s.
	isolationTimeout = 8 * time.Second
	// cutOffTimeout replaces it if the server knows that it is cut off.
	cutOffTimeout = 3 * time.Second
	isolationPoll = 250 * time.Millisecond
)

// LeaderContact is a replica's view of the current leader.
type LeaderContact interface {
	Leader() (id, address string)
	LastContact() time.Time
}

// HasLeader reports whether r is the leader or was recently in contact with it.
func HasLeader(r LeaderContact) bool {
	id, _ := r.Leader()
	return id != "" && time.Since(r.LastContact()) < contactTimeout
}

// CheckCatchUp is critical until the server has caught up after starting. Leader
// contact does not imply this: Raft resumes heartbeats to a restarted server at
// once, but replication only after a backoff of up to 10s.
func CheckCatchUp(caughtUp bool) Check {
	if caughtUp {
		return Check{Name: "catch-up", Level: OK, Message: "caught up with the leader after startup"}
	}
	return Check{
		Name: "catch-up", Level: Critical, Message: "not caught up with the leader yet",
		Hint: "wait before stopping another server; `trivet status -o wide` shows each server's revision",
	}
}

// WatchIsolation keeps [Link.IsCutOff] current, and calls disconnect when l has had no
// leader for several seconds, so that clients look for a server on the majority side.
// It does so once per outage, because a client that returns has found no better server.
// WatchIsolation returns when ctx is done.
func WatchIsolation(ctx context.Context, l *Link, disconnect func(), log *slog.Logger) {
	lastContact, isolated := time.Now(), false
	for tick.Wait(ctx, isolationPoll) == nil {
		l.probeQuorum(ctx)
		switch waited := time.Since(lastContact); {
		case l.CheckLeader().Level == OK:
			lastContact, isolated = time.Now(), false
		case !isolated && (waited > isolationTimeout || (waited > cutOffTimeout && l.IsCutOff())):
			isolated = true
			log.Warn("isolated from the majority; disconnecting clients", "after", waited.Round(time.Second))
			disconnect()
		}
	}
}
