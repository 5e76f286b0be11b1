// Package nodehealth decides what a child process of a node does about its own faults. Sensors [Publish]
// facts, and [Decide] says what follows from them; see docs/design/adr/0063-one-decision.md.
package nodehealth

import (
	"maps"
	"slices"
	"time"

	"trivet/internal/health"
)

const (
	// Every stolen connection passes through the forwarder, so callers cannot wait for the actors' watchdog.
	maxForwarderWait = 300 * time.Millisecond
	// The timers of a mux alone use it ten times a second.
	maxMuxSilence = 1500 * time.Millisecond
	// A hung mux is abandoned first, so that it costs only its own carrier.
	maxUndelivered = maxMuxSilence + time.Second
	// The supervisor spares a silent process that is busy, which it can be with other work.
	fatalUndelivered = 20 * time.Second
	// maxUnstored is for how long the disk must take other writes before the store is blamed.
	maxUnstored = 20 * time.Second
	// maxLag tells a shortage of CPU from a burst. It is twenty late ticks more than punctual ones.
	maxLag = 2 * time.Second
	// minShed limits how often callers are delayed again, because a process without traffic is never late.
	minShed = time.Minute

	// reportStreamAfter spans two pings.
	reportStreamAfter = 12 * time.Second
	// reopenStreamAfter allows for a server that first catches up and waits out an election.
	reopenStreamAfter = 20 * time.Second
	// By maxStreamSilence, a stream that was canceled must have ended.
	maxStreamSilence = 2 * reopenStreamAfter
)

// Facts is what a process knows about itself. All times are on the clock of [health.RunClock], and
// are zero in a process that has no such part.
type Facts struct {
	// ActorFailure names an actor that hangs, or whose failure has escalated.
	ActorFailure string
	// Forwarder is how long the forwarder's actor has been busy with one thing.
	Forwarder time.Duration
	// Delivery is how long a watched stretch on a connection's path has run; see package progress.
	Delivery time.Duration
	// Mux is how long the least responsive mux has been silent.
	Mux time.Duration
	// Rows is how long rows have been overdue, and DiskWorks how long their disk has taken writes promptly.
	Rows, DiskWorks time.Duration
	// Lag is how much longer traffic that matches no intercept has recently waited for a CPU than not, and
	// Shed how long the process has been shedding. Both count every tick in full; see [Facts.CountTick].
	Lag, Shed time.Duration
	// Streams is keyed by what the node waits for on each, such as "changes of modules".
	Streams map[string]Stream
}

// A Stream says how long no server has confirmed that the node follows it.
type Stream struct {
	// Silence is that of the open stream, and Longest that of any stream since the last confirmation.
	Silence, Longest time.Duration
}

// A Decision says what a process does.
type Decision struct {
	State health.State
	// Reason explains the state Hung.
	Reason string
	// Beat is set if the heartbeat is sent. Without it, new connections go to the applications, and
	// the supervisor replaces the process unless that waits for a CPU or a disk.
	Beat bool
	// Replace is set if only a new process can help.
	Replace bool
	// AbandonMux is set if the least responsive mux must be given up.
	AbandonMux bool
	// Shed is set if the process counts as overloaded, so that callers go to the applications directly.
	Shed bool
	// Awaited lists the streams that the status reports, and Reopen those that move to another server.
	Awaited, Reopen []string
}

// Decide returns what follows from f. It has no side effects.
func Decide(f Facts) Decision {
	d := Decision{State: health.Healthy, AbandonMux: f.Mux >= maxMuxSilence}
	d.Shed = f.Lag >= maxLag || (f.Shed > 0 && f.Shed < minShed)
	var unended string
	for _, subject := range slices.Sorted(maps.Keys(f.Streams)) {
		s := f.Streams[subject]
		if s.Longest >= reportStreamAfter {
			d.Awaited = append(d.Awaited, subject)
		}
		if s.Silence >= reopenStreamAfter {
			d.Reopen = append(d.Reopen, subject)
		}
		if s.Silence >= maxStreamSilence {
			unended = subject
		}
	}
	const undelivered = "an intercepted connection or request was not handed to a destination"
	switch {
	case f.ActorFailure != "":
		d.State, d.Replace, d.Reason = health.Hung, true, f.ActorFailure
	case unended != "":
		d.State, d.Replace, d.Reason = health.Hung, true, "it hung while it handled "+unended
	case min(f.Rows, f.DiskWorks) >= maxUnstored:
		d.State, d.Replace, d.Reason = health.Hung, true, "rows were not stored, although the disk works"
	case f.Delivery >= fatalUndelivered:
		d.State, d.Replace, d.Reason = health.Hung, true, undelivered
	case f.Forwarder >= maxForwarderWait:
		d.State, d.Reason = health.Hung, "the actor forwarder was hung: it took no new connection"
	case f.Delivery >= maxUndelivered:
		d.State, d.Reason = health.Hung, undelivered
	case len(d.Awaited) > 0, f.Rows > 0:
		d.State = health.Stalled // a new process would wait for the same servers or disk
	case d.AbandonMux, d.Shed:
		d.State = health.Degraded
	}
	d.Beat = d.State != health.Hung
	return d
}
