package nodehealth

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/health"
	"trivet/internal/timing/tick"
)

// Like a panic, a hang concerns the whole process.
var (
	mu     sync.Mutex
	facts  = Facts{Streams: map[string]Stream{}} // guarded by mu
	report = func(health.Check, string) {}       // guarded by mu
	// latest is written under mu. The heartbeat reads it without, because a report may block.
	latest atomic.Pointer[Decision]
)

// ReportTo sets the function that is told when the process hangs or recovers, like ipc.Client.ReportBug.
func ReportTo(f func(bug health.Check, stack string)) {
	mu.Lock()
	defer mu.Unlock()
	report = f
}

// Publish changes the facts of this process, and returns what follows from them. If that is a new
// hang, it is reported with the result of stack.
func Publish(update func(*Facts), stack func() string) Decision {
	mu.Lock()
	defer mu.Unlock()
	update(&facts)
	previous, d := Latest(), Decide(facts)
	latest.Store(&d)
	switch {
	case d.Reason == previous.Reason && d.Replace == previous.Replace:
	case d.Replace:
		report(health.Check{Name: health.Supervision, Level: health.Critical, Message: d.Reason}, stack())
	case d.State == health.Hung:
		report(health.Check{Name: health.Supervision, Level: health.Warning, Message: d.Reason}, stack())
	default:
		report(health.Check{Name: health.Supervision, Level: health.OK}, "") // it was only slow
	}
	return d
}

// Latest returns the current decision. It does not block.
func Latest() Decision {
	if d := latest.Load(); d != nil {
		return *d
	}
	return Decide(Facts{})
}

// SendHeartbeats calls beat now and once per interval, unless the decision forbids it, until ctx is done.
func SendHeartbeats(ctx context.Context, interval time.Duration, beat func() error, logger *slog.Logger) {
	for ; ctx.Err() == nil; _ = tick.Wait(ctx, interval) {
		if !Latest().Beat {
			continue
		}
		if err := beat(); err != nil && ctx.Err() == nil {
			logger.Error("failed to send heartbeat", "err", err)
		}
	}
}

// CountTick advances f.Lag and f.Shed by one interval, in which such traffic was delayed or was not.
// A pause of any length is a single tick, and so sheds nothing.
func (f *Facts) CountTick(interval time.Duration, delayed bool) {
	f.Shed = Extend(f.Shed, interval, Decide(*f).Shed)
	if !delayed {
		interval = -interval
	}
	f.Lag = min(max(f.Lag+interval, 0), maxLag)
}

// Extend returns total plus elapsed while a condition lasts, and otherwise zero.
func Extend(total, elapsed time.Duration, lasts bool) time.Duration {
	if !lasts {
		return 0
	}
	return total + elapsed
}
