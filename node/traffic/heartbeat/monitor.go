package heartbeat

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/timing/tick"
)

const (
	// Interval is the time between heartbeats.
	Interval = 100 * time.Millisecond
	// StallTimeout is how long after its last Alive a loop counts as stalled.
	StallTimeout = 300 * time.Millisecond
)

// NextPoll returns the time until which a loop may block before it calls Alive again. All loops
// and the heartbeat share these times, so that an idle process wakes once in each Interval.
func NextPoll() time.Time { return time.Now().Add(tick.Until(Interval)) }

// A Monitor watches loops and sends heartbeats. It is safe for concurrent use.
type Monitor struct {
	logger   *slog.Logger
	required atomic.Pointer[func() bool]

	mu    sync.Mutex
	loops map[*Loop]struct{} // guarded by mu
}

// New returns a Monitor.
func New(logger *slog.Logger) *Monitor {
	return &Monitor{logger: logger, loops: map[*Loop]struct{}{}}
}

// Require makes each heartbeat depend on healthy, which Run calls once per Interval.
func (m *Monitor) Require(healthy func() bool) { m.required.Store(&healthy) }

// Run calls beat every Interval while no loop is stalled, until ctx is done. Errors
// are logged.
func (m *Monitor) Run(ctx context.Context, beat func() error) {
	for previous := ""; ; {
		healthy, stalled := m.required.Load(), m.stalledLoop()
		switch {
		case healthy != nil && !(*healthy)():
			// The function reports its own cause.
		case stalled == "":
			if err := beat(); err != nil {
				m.logger.Error("failed to send heartbeat", "err", err)
			}
		case previous == "":
			m.logger.Error("accept loop stalled; withholding heartbeat", "loop", stalled)
		}
		previous = stalled
		select {
		case <-ctx.Done():
			return
		case <-tick.After(Interval):
		}
	}
}

// stalledLoop returns the name of a stalled loop, or "".
func (m *Monitor) stalledLoop() string {
	m.mu.Lock()
	defer m.mu.Unlock()
	for l := range m.loops {
		if last := l.last.Load(); last != blocked && time.Since(l.started)-time.Duration(last) > StallTimeout {
			return l.name
		}
	}
	return ""
}

// blocked is the value of Loop.last after Waiting.
const blocked = -1

// A Loop reports the progress of one accept loop.
type Loop struct {
	monitor *Monitor
	name    string
	started time.Time
	last    atomic.Int64 // nanoseconds since started, or blocked
}

// Register starts watching a loop. name appears in logs.
func (m *Monitor) Register(name string) *Loop {
	l := &Loop{monitor: m, name: name, started: time.Now()}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.loops[l] = struct{}{}
	return l
}

// Alive records progress.
func (l *Loop) Alive() { l.last.Store(int64(time.Since(l.started))) }

// Waiting exempts the loop until the next Alive. Call it before a blocking call
// whose duration a pod can choose.
func (l *Loop) Waiting() { l.last.Store(blocked) }

// Unregister stops watching the loop.
func (l *Loop) Unregister() {
	l.monitor.mu.Lock()
	defer l.monitor.mu.Unlock()
	delete(l.monitor.loops, l)
}
