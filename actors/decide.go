package actors

import (
	"hash/fnv"
	"time"

	"trivet/internal/timing/retry"
	commandv1 "trivet/proto/trivet/command/v1"
)

// A decision is the output of a pure decide function, for an actor to execute.
type decision struct {
	// Commands are to be proposed. The proposer adds the term.
	Commands []*commandv1.Command
	// Wake, if nonzero, requests another decision after this delay.
	Wake time.Duration
	// Effects are logged.
	Effects []effect
	// Done stops the actor because its row was deleted.
	Done bool
}

// An effect is an event that is logged. Its value is the message.
type effect string

const (
	effectOwnerAway  effect = "owner away"
	effectOwnerBack  effect = "owner back"
	effectLeaseEnded effect = "lease ended"
	effectAgentsLost effect = "agents lost"
	effectAgentsBack effect = "agents back"
)

// outcome is the result of a proposal.
type outcome int

const (
	// outcomeApplied means that the commands succeeded.
	outcomeApplied outcome = iota + 1
	// outcomeRejected means that a command was rejected, usually because the row had
	// changed.
	outcomeRejected
	// outcomeUnknown means that the commands may or may not have been applied.
	outcomeUnknown
)

// backoff returns the delay after the given number of consecutive failures, with
// a jitter of up to 20%.
func backoff(lim *Limits, key string, failures int) time.Duration {
	return retry.Jitter(retry.Delay(lim.RetryMin, lim.RetryMax, failures-1), spread(key, time.Second).Seconds())
}

// spread returns a part of d that depends on key. Unlike a random number, it keeps
// simulations deterministic.
func spread(key string, d time.Duration) time.Duration {
	h := fnv.New32a()
	h.Write([]byte(key))
	return d / 1000 * time.Duration(h.Sum32()%1000)
}

// soonest returns the shorter of two delays, treating zero as never.
func soonest(a, b time.Duration) time.Duration {
	switch {
	case a <= 0:
		return b
	case b <= 0:
		return a
	default:
		return min(a, b)
	}
}

// proposalState limits an actor to one proposal at a time, with backoff after
// proposals that fail.
type proposalState struct {
	inFlight bool
	failures int // consecutive
	retryAt  instant
}

// throttle records result, the outcome of the proposal in flight (zero if it has
// not finished), and returns the part of d that may be executed now.
func (s proposalState) throttle(d decision, key string, now instant, result outcome, lim *Limits) (proposalState, decision) {
	switch result {
	case 0: // the proposal, if any, is still in flight
	case outcomeApplied:
		s = proposalState{}
	default:
		s.inFlight = false
		s.failures++
		s.retryAt = now.add(backoff(lim, key, s.failures))
	}
	switch {
	case len(d.Commands) == 0:
		s.failures = 0 // the proposal that failed is no longer needed
		return s, d
	case s.inFlight:
		return s, decision{} // the outcome triggers the next decision
	case s.failures > 0 && now < s.retryAt:
		return s, decision{Wake: s.retryAt.sub(now)}
	}
	s.inFlight = true
	return s, decision{Commands: d.Commands}
}
