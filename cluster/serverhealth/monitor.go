//go:build linux

package serverhealth

import (
	"context"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/health"
	"trivet/internal/runtime/panics"
	"trivet/internal/timing/retry"
	"trivet/internal/timing/tick"
)

// decideInterval is shorter than an election, so that a server that has lost the leadership to a
// fault does not win it back.
const decideInterval = 250 * time.Millisecond

// relapseTime is how soon after an exit a hang must begin to count as the same one.
const relapseTime = 10 * time.Minute

// These times are in election timeouts.
const (
	// probePeriod is the time between two probes of an outcome.
	probePeriod = 2
	// probeDeadline lets a probe's own timeouts fire first.
	probeDeadline = 8
	// transferPause follows a failed transfer, because Raft takes no writes during one.
	transferPause = 5
)

// Raft is the part of the replica that a [Monitor] observes and controls.
type Raft interface {
	ID() string
	Term() uint64
	Leader() (id, address string)
	LastContact() time.Time
	ElectionTimeout() time.Duration
	// Voters returns the addresses of all voters, by ID.
	Voters() map[string]string

	DeferElections(on bool) error
	TransferLeadership(id, address string) error
	WithholdHeartbeats(on bool)
}

// A Monitor collects a server's facts, and carries out what [Decide] makes of them. All exported fields
// but LastHang are required. It is safe for concurrent use.
type Monitor struct {
	Raft Raft
	// Sense returns the facts that other components know. It must not wait for a disk or a peer.
	Sense func() View
	// Query returns the facts of a peer, over the connection that carries forwarded requests.
	Query func(ctx context.Context, id, address string) (Facts, error)
	// Probes make each outcome happen.
	Probes [Outcomes]func(context.Context) error
	// Revision returns the revision of the local state.
	Revision func() uint64
	// LastHang is when a previous process last exited for a hang, or zero.
	LastHang time.Time
	// Disconnect and Exit are called when their decision begins. They must not block.
	Disconnect func()
	Exit       func(reason string)
	Logger     *slog.Logger

	mu      sync.Mutex
	history History // guarded by mu
	contact contact // guarded by mu
}

// View returns what the server knows now.
func (m *Monitor) View() View {
	v := m.Sense()
	v.Leader, _ = m.Raft.Leader()
	v.Silence, v.Timeout, v.CutOff = time.Since(m.Raft.LastContact()), m.Raft.ElectionTimeout(), m.IsCutOff()
	m.mu.Lock()
	defer m.mu.Unlock()
	v.Peers, v.Voters = maps.Clone(m.contact.peers), m.contact.voters
	m.history.Fill(&v)
	began := time.Now().Add(-slices.Max(v.Overdue[:]))
	v.Restarted = began.Sub(m.LastHang).Abs() < relapseTime
	return v
}

// Decide returns the decision on the present facts.
func (m *Monitor) Decide() Decision { return Decide(m.View()) }

// Tasks returns the loops of the monitor, which run until their context is done. They are separate,
// because each probe may hang. It must be called once, before any other method.
func (m *Monitor) Tasks() []func(context.Context) {
	m.contact.peers = make(map[string]Facts)
	tasks := []func(context.Context){m.act, m.watchLeader, m.watchVoters}
	for o := range Outcomes {
		tasks = append(tasks, func(ctx context.Context) { m.runProbe(ctx, o) })
	}
	return tasks
}

// act is the only place at which a server does anything about its health.
func (m *Monitor) act(ctx context.Context) {
	wg, ctx := panics.WithContext(ctx)
	defer wg.Stop()
	successors := make(chan string)
	wg.Go(func() { m.transfer(ctx, successors) })
	var last Decision
	health.RunClock(ctx, decideInterval, func(elapsed time.Duration) {
		v, term := m.View(), m.Raft.Term()
		d := Decide(v)
		m.mu.Lock()
		m.history.Advance(v, d, term, elapsed)
		m.mu.Unlock()

		if err := m.Raft.DeferElections(!d.Campaign && !v.Leads && v.Leader == ""); err != nil {
			m.Logger.Error("failed to adjust election timeout", "err", err)
		}
		m.Raft.WithholdHeartbeats(d.Resign)
		m.announce(last, d)
		last = d
		if d.Successor != "" {
			select {
			case successors <- d.Successor:
			default: // a transfer is in progress
			}
		}
	})
}

// announce handles the parts of d that have changed since last.
func (m *Monitor) announce(last, d Decision) {
	if d.State != last.State || d.Reason != last.Reason {
		level := map[health.State]slog.Level{health.Degraded: slog.LevelWarn, health.Hung: slog.LevelError, health.Halted: slog.LevelWarn}
		m.Logger.Log(context.Background(), level[d.State], "the server is "+string(d.State), "reason", d.Reason)
	}
	// A caller that returns has found no better server, so it is disconnected only once.
	if d.Disconnect && !last.Disconnect {
		m.Logger.Warn("isolated from the majority; disconnecting clients")
		m.Disconnect()
	}
	if d.Exit && !last.Exit {
		m.Exit(d.Reason)
	}
}

func (m *Monitor) transfer(ctx context.Context, successors <-chan string) {
	for {
		select {
		case id := <-successors:
			if err := m.Raft.TransferLeadership(id, ""); err != nil {
				m.Logger.Error("failed to hand the leadership to a better server", "to", id, "err", err)
				_ = retry.Sleep(ctx, transferPause*m.Raft.ElectionTimeout())
			} else {
				m.Logger.Warn("handed the leadership to a better server", "to", id)
			}
		case <-ctx.Done():
			return
		}
	}
}

func (m *Monitor) runProbe(ctx context.Context, o Outcome) {
	for tick.Wait(ctx, probePeriod*m.Raft.ElectionTimeout()) == nil {
		if m.try(ctx, o) {
			m.mu.Lock()
			m.history.Record(o)
			m.mu.Unlock()
		}
	}
}

func (m *Monitor) try(ctx context.Context, o Outcome) (happened bool) {
	ctx, cancel := context.WithTimeout(ctx, probeDeadline*m.Raft.ElectionTimeout())
	defer cancel()
	before := m.Revision()
	err := m.Probes[o](ctx)
	if err == nil {
		return true
	}
	m.Logger.Debug("probe failed", "failure", failures[o], "err", err)
	// A server that is overloaded or catching up refuses work too, but goes on applying the log.
	code := errs.Code(err)
	refused := code == codes.Unavailable || code == codes.ResourceExhausted
	return refused && retry.Sleep(ctx, m.Raft.ElectionTimeout()) == nil && m.Revision() != before
}
