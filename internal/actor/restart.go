package actor

import (
	"time"

	"trivet/internal/timing/retry"
)

// OnExceed is what happens to an actor that has used up its restarts. It has no default.
type OnExceed uint8

const (
	// Quarantine sets the actor aside, and starts it again after QuarantineTime. Meanwhile it rejects
	// messages with ErrQuarantined, so its Start must find its work in a desired state. It suits the
	// actor of one object. A group escalates if too many of its children are quarantined.
	Quarantine OnExceed = iota + 1
	// Escalate stops the actor and passes the failure to its parent. A parent actor fails. A group
	// passes it on and keeps running. It suits an actor that its process cannot work without.
	Escalate
	// FailOwner stops the actor, and leaves the failure to the code that waits for [Ref.Done] and
	// reads [Ref.Err]. It suits the actor of one call.
	FailOwner
)

// QuarantineTime is how long an actor stays quarantined. It bounds the recovery once a fault has ended.
const QuarantineTime = 10 * time.Second

// Defaults for [RestartPolicy].
const (
	DefaultRestartMin       = 100 * time.Millisecond
	DefaultRestartMax       = 10 * time.Second
	DefaultRestartIntensity = 5
	DefaultRestartWindow    = time.Minute
)

// NoRestart is the RestartPolicy.Intensity that disables restarts.
const NoRestart = -1

// A RestartPolicy controls how an actor restarts after a failure. OnExceed is required.
// Other zero fields use the defaults.
type RestartPolicy struct {
	// Min is the delay before the first restart. The delay doubles with each failure
	// within Window, up to Max, with 20% jitter.
	Min, Max time.Duration
	// Intensity is the number of restarts allowed within Window, or NoRestart.
	Intensity int
	// Window is how long a failure counts toward Intensity.
	Window time.Duration
	// OnExceed applies when Intensity is exceeded.
	OnExceed OnExceed
}

func (p RestartPolicy) withDefaults() RestartPolicy {
	if p.Min <= 0 {
		p.Min = DefaultRestartMin
	}
	if p.Max <= 0 {
		p.Max = DefaultRestartMax
	}
	p.Max = max(p.Max, p.Min)
	switch {
	case p.Intensity == 0:
		p.Intensity = DefaultRestartIntensity
	case p.Intensity < 0:
		p.Intensity = 0
	}
	if p.Window <= 0 {
		p.Window = DefaultRestartWindow
	}
	return p
}

// history holds the times of recent events, oldest first.
type history []time.Time

// prune removes entries older than window.
func (h *history) prune(now time.Time, window time.Duration) {
	n := 0
	for n < len(*h) && now.Sub((*h)[n]) >= window {
		n++
	}
	*h = append((*h)[:0], (*h)[n:]...)
}

// nextRestart records a failure and returns the restart delay, or false if p allows
// no more restarts. The policy must have its defaults applied, and jitter must be
// in [0, 1).
func (h *history) nextRestart(p RestartPolicy, now time.Time, jitter float64) (time.Duration, bool) {
	h.prune(now, p.Window)
	if len(*h) >= p.Intensity {
		// This failure counts too, so an actor that fails after its quarantine returns to it.
		*h = append(*h, now)[1:]
		return 0, false
	}
	d := retry.Delay(p.Min, p.Max, len(*h))
	*h = append(*h, now)
	return min(retry.Jitter(d, jitter), p.Max), true
}
