//go:build linux

package integrity

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"trivet/fsm"
	"trivet/internal/runtime/panics"
	"trivet/internal/timing/retry"
)

const (
	defaultInterval = 3 * time.Second
	// fetchTimeout bounds one round of digest requests.
	fetchTimeout = 2 * time.Second
	// lagDelay is the wait before retrying a peer that is behind.
	lagDelay = 100 * time.Millisecond
)

// History provides the local state and its recent digests.
type History interface {
	// Digests returns the digests at or after a revision, in order.
	Digests(from uint64) []fsm.DigestAt
	// Root returns the current state.
	Root() *fsm.Root
	// IsMigrated is like [fsm.Machine.IsMigrated].
	IsMigrated() bool
}

// A Report holds the digests returned by a peer.
type Report struct {
	ID      string
	Schema  uint32
	Digests []fsm.DigestAt
}

// Peers queries the other voters.
type Peers interface {
	// Voters returns the IDs of all voters, including this server.
	Voters() []string
	// Digests returns a voter's digests at or after a revision.
	Digests(ctx context.Context, id string, from uint64) (Report, error)
}

// Config configures a Monitor.
type Config struct {
	// Self is this server's ID.
	Self    string
	History History
	Peers   Peers
	// Leader returns the ID of the leader, or "". A leader is repaired once another has taken over.
	Leader func() string
	// Repair replaces the local state with that of the given server. It must give up on one that falls silent.
	Repair func(ctx context.Context, from string) error
	// Forked, if set, reports that the local state differs on purpose, because it has writes that the others lost.
	Forked func() bool
	Logger *slog.Logger
	// Interval is the time between comparisons. It defaults to 3s.
	Interval time.Duration
}

// Status is the result of the latest comparisons.
type Status struct {
	// Diverged is set if the local state differs from that of a majority.
	Diverged bool
	// Disputed is set if digests differ and none has a majority.
	Disputed bool
	// Detail describes the mismatch, if any.
	Detail string
	// Compared is the newest revision at which a majority agreed.
	Compared uint64
}

// A Monitor compares digests and repairs the local state. Its accessors are safe to
// call concurrently with Run.
type Monitor struct {
	cfg      Config
	diverged atomic.Bool

	mu     sync.Mutex
	status Status // guarded by mu

	mismatches, repairs atomic.Uint64
}

// New returns a Monitor. Call Run to start it.
func New(cfg Config) *Monitor {
	if cfg.Interval == 0 {
		cfg.Interval = defaultInterval
	}
	return &Monitor{cfg: cfg}
}

// Diverged reports whether the local state differs from that of a majority. It is
// cheap enough to call for every RPC.
func (m *Monitor) Diverged() bool { return m.diverged.Load() }

// Status returns the result of the latest comparisons.
func (m *Monitor) Status() Status {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.status
}

// Counts returns the number of mismatches found and repairs made.
func (m *Monitor) Counts() (mismatches, repairs uint64) {
	return m.mismatches.Load(), m.repairs.Load()
}

// Run calls Compare periodically until ctx is done.
func (m *Monitor) Run(ctx context.Context) {
	tick := time.NewTicker(m.cfg.Interval)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		}
		m.Compare(ctx)
	}
}

// Compare runs one comparison and repairs the local state if necessary.
func (m *Monitor) Compare(ctx context.Context) {
	if m.cfg.Forked != nil && m.cfg.Forked() {
		m.diverged.Store(false)
		return
	}
	digests := m.cfg.History.Digests(m.cfg.History.Root().Revision())
	if len(digests) == 0 {
		return
	}
	v := m.collectVotes(ctx, digests[0])
	if m.adoptLeaderState(ctx, v) {
		return
	}
	m.updateStatus(v)
	if m.Diverged() {
		m.repair(ctx, v)
	}
}

// adoptLeaderState replaces a migrated state that no majority has confirmed. The servers have taken their
// snapshots at different entries, so all their states can differ, and the leader's has answered the callers.
func (m *Monitor) adoptLeaderState(ctx context.Context, v votes) (adopted bool) {
	leader := m.cfg.Leader()
	if !m.cfg.History.IsMigrated() || m.Status().Compared > 0 || leader == "" || slices.Contains(v.byDigest[v.at.Digest], leader) {
		return false
	}
	if err := m.cfg.Repair(ctx, leader); err != nil {
		m.cfg.Logger.Warn("failed to copy the leader's state after an upgrade", "err", err)
		return false
	}
	return true
}

// votes groups the voters by their digest at one revision.
type votes struct {
	at       fsm.DigestAt
	voters   int
	byDigest map[[32]byte][]string
}

// collectVotes fetches each peer's digest at the revision of local. A peer abstains
// if it has no digest for that revision or uses another schema.
func (m *Monitor) collectVotes(ctx context.Context, local fsm.DigestAt) votes {
	ids := m.cfg.Peers.Voters()
	v := votes{at: local, voters: len(ids), byDigest: map[[32]byte][]string{local.Digest: {m.cfg.Self}}}
	ctx, cancel := context.WithTimeout(ctx, fetchTimeout)
	defer cancel()
	var mu sync.Mutex
	var wg panics.Group
	for _, id := range ids {
		if id == m.cfg.Self {
			continue
		}
		wg.Go(func() {
			report, err := m.cfg.Peers.Digests(ctx, id, local.Revision)
			if err == nil && len(report.Digests) == 0 {
				report, err = m.retryDigests(ctx, id, local.Revision)
			}
			if err != nil || report.ID != id || report.Schema != fsm.SchemaVersion {
				return
			}
			if len(report.Digests) == 0 || report.Digests[0].Revision != local.Revision {
				return
			}
			mu.Lock()
			defer mu.Unlock()
			v.byDigest[report.Digests[0].Digest] = append(v.byDigest[report.Digests[0].Digest], id)
		})
	}
	wg.Wait()
	return v
}

// retryDigests queries a lagging peer again. Under load, every peer lags by a few
// milliseconds.
func (m *Monitor) retryDigests(ctx context.Context, id string, revision uint64) (Report, error) {
	if err := retry.Sleep(ctx, lagDelay); err != nil {
		return Report{}, err
	}
	return m.cfg.Peers.Digests(ctx, id, revision)
}

// majority returns the digest shared by a majority of the voters, and their IDs.
func (v votes) majority() (digest [32]byte, members []string, ok bool) {
	for d, ids := range v.byDigest {
		if len(ids) >= v.voters/2+1 {
			return d, ids, true
		}
	}
	return [32]byte{}, nil, false
}

func (m *Monitor) updateStatus(v votes) {
	correct, _, hasMajority := v.majority()
	m.mu.Lock()
	defer m.mu.Unlock()
	if len(v.byDigest) > 1 {
		m.mismatches.Add(1)
		m.status.Detail = fmt.Sprintf("revision %d has %d different digests among %d voters", v.at.Revision, len(v.byDigest), v.voters)
		m.cfg.Logger.Error("state digest mismatch", "revision", v.at.Revision, "digests", len(v.byDigest),
			"majority", hasMajority, "local_matches", hasMajority && correct == v.at.Digest)
	}
	switch {
	case hasMajority && correct != v.at.Digest:
		m.diverged.Store(true)
		m.status.Diverged, m.status.Disputed = true, false
	case hasMajority:
		m.diverged.Store(false)
		m.status = Status{Compared: v.at.Revision}
		if len(v.byDigest) > 1 {
			m.status.Detail = "another server's state diverged from the majority; repair is automatic"
		}
	case len(v.byDigest) > 1:
		// Only a majority can clear Diverged.
		m.status.Disputed = true
	}
}

// repair copies the state of a server in the majority.
func (m *Monitor) repair(ctx context.Context, v votes) {
	_, members, ok := v.majority()
	if !ok || m.cfg.Leader() == m.cfg.Self {
		return
	}
	for _, id := range members {
		if id == m.cfg.Self {
			continue
		}
		if err := m.cfg.Repair(ctx, id); err != nil {
			m.cfg.Logger.Error("state repair failed", "from", id, "err", err)
			continue
		}
		m.repairs.Add(1)
		m.cfg.Logger.Warn("repaired state from peer", "from", id)
		return
	}
}
