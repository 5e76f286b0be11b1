package actors

import "time"

// Limits holds the leader's timeouts. The zero value selects DefaultLimits. Only tests
// set other values, and they must set every field.
type Limits struct {
	// AgentPeriod is how long an agent session lives after its last Remain. Current
	// Telepresence agents and clients send one per minute, so it is also how long a client
	// without streams counts as present.
	AgentPeriod time.Duration
	// LegacyAgentPeriod replaces AgentPeriod for agents that use the legacy protocol,
	// which sends Remain every 5 s.
	LegacyAgentPeriod time.Duration
	// EndedAgentPeriod caps the remaining time after an agent closes its last stream.
	EndedAgentPeriod time.Duration
	// ClientPeriod is how long a client session lives after its last activity.
	ClientPeriod time.Duration

	// OwnerGrace is how long the owner of an intercept may be without a dial
	// stream before the intercept is set AWAY. A client that closes its last stream of
	// any kind is absent after the same time.
	OwnerGrace time.Duration
	// FailoverGrace is how long a new leader waits for the servers' reports before it
	// marks any owner away.
	FailoverGrace time.Duration
	// ClientFailoverGrace is how long a client has to open a stream again after a change of
	// leader or the loss of its server, before it is absent. Like NodeFailoverGrace, it must
	// cover the detection of a hung server.
	ClientFailoverGrace time.Duration

	// Tick is the interval between batches of expiries. A session expires less than
	// two ticks late and never early.
	Tick time.Duration
	// PauseGap is the interval between ticks above which the process is assumed to
	// have been paused. All deadlines then move by that interval.
	PauseGap time.Duration

	// RetryMin and RetryMax bound the exponential backoff of a proposal that
	// did not take effect.
	RetryMin, RetryMax time.Duration
	// AssignmentTimeout bounds a node's response to a module assignment, and
	// PreflightTimeout the pre-flight check of a rollout and each of its requests for counts.
	AssignmentTimeout, PreflightTimeout time.Duration
	// ModuleRetry is the delay before a failed assignment is retried. It doubles with
	// each attempt.
	ModuleRetry time.Duration
	// NodeGrace is how long a node may take to reopen its module stream before
	// it is marked absent.
	NodeGrace time.Duration
	// NodeFailoverGrace replaces NodeGrace after a change of leader or the loss
	// of the node's server. It must exceed the time that a node needs to detect
	// a hung server by keepalive and connect to another.
	NodeFailoverGrace time.Duration
}

// DefaultLimits returns the production timeouts.
func DefaultLimits() Limits {
	return Limits{
		AgentPeriod:         70 * time.Second,
		LegacyAgentPeriod:   15 * time.Second,
		EndedAgentPeriod:    15 * time.Second,
		ClientPeriod:        24 * time.Hour,
		OwnerGrace:          5 * time.Second,
		FailoverGrace:       10 * time.Second,
		ClientFailoverGrace: 30 * time.Second,
		Tick:                time.Second,
		PauseGap:            5 * time.Second,
		RetryMin:            100 * time.Millisecond,
		RetryMax:            5 * time.Second,
		AssignmentTimeout:   2 * time.Minute,
		PreflightTimeout:    time.Minute,
		ModuleRetry:         15 * time.Second,
		NodeGrace:           5 * time.Second,
		NodeFailoverGrace:   30 * time.Second,
	}
}
