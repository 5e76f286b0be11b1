//go:build linux

package health

import (
	"context"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	"trivet/internal/timing/tick"
)

const (
	// fitnessInterval is shorter than an election, so a server that lost
	// leadership to a failing disk does not win it back.
	fitnessInterval = 250 * time.Millisecond
	// transferCooldown limits transfers, since every server may be unfit.
	transferCooldown = 10 * time.Second
)

// Candidate is the part of the replica that controls leadership.
type Candidate interface {
	Leader() (id, address string)
	LeaderTerm() uint64
	IsLeader() bool
	DeferElections(on bool) error
	TransferLeadership(id, address string) error
}

// Fitness keeps a server with diverged or halted state, a skewed clock, a failing disk or a
// blocked port from leading while another server can. All exported fields are required.
type Fitness struct {
	Raft     Candidate
	Clocks   Clocks
	Diverged func() bool
	// Halted reports that the server has stopped applying the log, or seems to hang.
	Halted func() bool
	// DiskProblem describes the disk's problem, or returns "". It must do no I/O.
	DiskProblem func() string
	// Reachable reports whether a majority can connect to this server.
	Reachable func() bool
	Logger    *slog.Logger

	unfit atomic.Bool
}

// MayLead reports whether the latest evaluation found the server fit to lead.
func (f *Fitness) MayLead() bool { return !f.unfit.Load() }

// Run evaluates the server until ctx is done. While it is unfit, Run delays its
// candidacy and transfers its leadership.
func (f *Fitness) Run(ctx context.Context) {
	var lastTransfer time.Time
	for tick.Wait(ctx, fitnessInterval) == nil {
		offsets, members := f.Clocks.ClockOffsets()
		reason := f.unfitReason(offsets, members)
		unfit := reason != ""
		// A server that cannot apply the log can win an election, but never establishes its term.
		leading := f.Raft.LeaderTerm() != 0 || (f.Halted() && f.Raft.IsLeader())
		leader, _ := f.Raft.Leader()
		// An unfit server lets the other servers campaign first while there is no leader.
		if err := f.Raft.DeferElections(unfit && !leading && leader == ""); err != nil {
			f.Logger.Error("failed to adjust election timeout", "err", err)
		}
		f.unfit.Store(unfit)
		if !unfit || !leading || members < 2 || time.Since(lastTransfer) < transferCooldown {
			continue
		}
		lastTransfer = time.Now()
		if err := f.Raft.TransferLeadership("", ""); err != nil {
			f.Logger.Error("unfit to lead; leadership transfer failed", "reason", reason, "err", err)
			continue
		}
		f.Logger.Warn("unfit to lead; transferred leadership", "reason", reason)
	}
}

// unfitReason returns why the server should not lead, or "" if it may.
func (f *Fitness) unfitReason(offsets map[string]time.Duration, members int) string {
	if f.Halted() {
		return "it has stopped applying the log, or is blocked"
	}
	if f.Diverged() {
		return "state diverged from the majority"
	}
	if !f.Reachable() {
		return "a majority of the servers cannot connect to it"
	}
	if skew, outlier := clockSkew(offsets, members); outlier {
		return fmt.Sprintf("clock differs from the majority by %s", skew.Round(time.Millisecond))
	}
	return f.DiskProblem()
}
