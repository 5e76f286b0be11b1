//go:build linux

package health

import (
	"cmp"
	"context"
	"log/slog"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/actor"
	"trivet/internal/errs"
	"trivet/internal/timing/retry"
	"trivet/internal/timing/tick"
)

// These times are in election timeouts, so that they grow with the Raft multiplier.
const (
	// probePeriod is the time between two passes through the probes.
	probePeriod = 2
	// probeDeadline lets a probe's own timeouts fire first.
	probeDeadline = 8
	// stuckAfter outlasts an election and the retries that follow it.
	stuckAfter = 10
	// hungAfter leaves time for a stuck leader to be replaced before its followers suspect themselves.
	hungAfter = 25
)

// A Probe tests one outcome that a server owes its callers.
type Probe struct {
	// Failure says what does not happen if Run fails or does not return.
	Failure string
	Run     func(context.Context) error
}

// Member is the part of the replica that [Progress] uses.
type Member interface {
	ElectionTimeout() time.Duration
	Term() uint64
	IsLeader() bool
	Resign()
}

// Progress finds a hang in a server by what fails to happen, wherever the hang is. A server whose probes
// keep failing is stuck: it turns its callers away and gives up the leadership. If that does not help, it
// is hung. All exported fields are required. It is safe for concurrent use.
type Progress struct {
	Raft   Member
	Probes []Probe
	// Revision returns the revision of the local state.
	Revision func() uint64
	// IsExcused reports that something other than a bug explains a failure, such as a disk or the network.
	IsExcused func() bool
	// IsLeaderStuck reports that another server leads, and may be the cause.
	IsLeaderStuck func(context.Context) bool
	// OnHung receives the Failure of a hung server, at most once in a term. It must not block.
	OnHung func(failure string)
	Logger *slog.Logger

	mu    sync.Mutex
	stall stall // guarded by mu
}

// A stall is the time since all probes last passed.
type stall struct {
	start time.Time // of its first check
	// probe is the index of the first probe that has not passed.
	probe int
	// checks is its length without excuses, in weighted checks. recent counts only those since
	// the start of term, and since the last excuse.
	checks, recent float64
	term           uint64
	// resigned is set once this server has given up a leadership, and hungTerm once it was found hung.
	resigned bool
	hungTerm uint64
}

// Stuck returns the Failure that makes the server stuck, or "".
func (p *Progress) Stuck() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.stall.checks < stuckAfter {
		return ""
	}
	return p.Probes[p.stall.probe].Failure
}

// IsFailing reports whether the probes have not passed for a while, for whatever reason.
func (p *Progress) IsFailing() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return !p.stall.start.IsZero() && time.Since(p.stall.start) > stuckAfter*p.Raft.ElectionTimeout()
}

// IsSuspect reports whether this server, and not just its leader, seems to be the cause of a stall.
func (p *Progress) IsSuspect() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.stall.resigned || p.stall.hungTerm != 0
}

// RunProbes runs the probes until ctx is done. It may hang with them.
func (p *Progress) RunProbes(ctx context.Context) {
	for tick.Wait(ctx, probePeriod*p.Raft.ElectionTimeout()) == nil {
		for i, probe := range p.Probes {
			passed := p.try(ctx, probe)
			p.record(i, passed)
			if !passed {
				break
			}
		}
	}
}

func (p *Progress) try(ctx context.Context, probe Probe) (passed bool) {
	ctx, cancel := context.WithTimeout(ctx, probeDeadline*p.Raft.ElectionTimeout())
	defer cancel()
	before := p.Revision()
	err := probe.Run(ctx)
	if err == nil {
		return true
	}
	p.Logger.Debug("probe failed", "failure", probe.Failure, "err", err)
	// A server that is overloaded or catching up refuses work too, but goes on applying the log.
	code := errs.Code(err)
	refused := code == codes.Unavailable || code == codes.ResourceExhausted
	return refused && retry.Sleep(ctx, p.Raft.ElectionTimeout()) == nil && p.Revision() != before
}

func (p *Progress) record(probe int, passed bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case !passed:
		p.stall.probe = probe
	case probe == len(p.Probes)-1:
		p.stall = stall{}
	default:
		p.stall.probe = max(p.stall.probe, probe+1)
	}
}

// Watch acts on the results of [Progress.RunProbes] until ctx is done.
func (p *Progress) Watch(ctx context.Context) {
	interval := p.Raft.ElectionTimeout()
	actor.RunChecks(ctx, interval, func(elapsed time.Duration) {
		excused := p.IsExcused()
		leaderStuck := !excused && p.Stuck() != "" && p.IsLeaderStuck(ctx)
		p.check(float64(elapsed)/float64(interval), excused, leaderStuck)
	})
}

func (p *Progress) check(weight float64, excused, leaderStuck bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	s := &p.stall
	s.start = cmp.Or(s.start, time.Now())
	if term := p.Raft.Term(); excused || leaderStuck || term != s.term {
		s.term, s.recent = term, 0
	}
	if excused {
		return
	}
	wasStuck, failure := s.recent >= stuckAfter, p.Probes[s.probe].Failure
	s.checks += weight
	s.recent += weight
	switch {
	case s.recent >= stuckAfter && !wasStuck && p.Raft.IsLeader():
		s.resigned = true
		p.Raft.Resign()
		p.Logger.Error("giving up the leadership", "reason", failure)
	case s.recent >= hungAfter && s.hungTerm != s.term:
		s.hungTerm = s.term
		p.OnHung(failure)
	}
}
