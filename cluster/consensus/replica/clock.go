//go:build linux

package replica

import (
	"context"
	"sync"
	"time"

	"trivet/internal/timing/tick"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// clockInterval is how soon the state follows a step of the leader's clock.
	clockInterval = 250 * time.Millisecond
	// maxApplyDelay is how old a command may seem on arrival before the local clock
	// counts as wrong.
	maxApplyDelay = 30 * time.Second
)

// A steadyClock continues the cluster's time without steps. It runs on every server, so
// that a new leader can tell a wall clock that differs from its predecessor's from time
// that has passed. The zero value is stopped.
type steadyClock struct {
	mu      sync.Mutex
	base    int64     // the reading at started, in nanoseconds; guarded by mu
	started time.Time // guarded by mu
}

// follow aligns the clock with the state. current reports that the state includes a
// command sent during this process's life. Until then, its time may be arbitrarily old.
func (c *steadyClock) follow(meta *commandv1.MetaRow, current bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	now, last := time.Now(), meta.GetTime()-meta.GetClockOffset()
	switch {
	case !c.started.IsZero():
		c.base = max(c.base, last-int64(now.Sub(c.started)))
	case current:
		c.base, c.started = last, now
		if delay := now.UnixNano() - meta.GetTime(); delay > 0 && delay < int64(maxApplyDelay) {
			c.base += delay
		}
	}
}

// stamp returns the values of Command.time and Command.clock_offset. The offset is nil
// while the clock is stopped.
func (c *steadyClock) stamp() (wall int64, offset *int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	if c.started.IsZero() {
		return now.UnixNano(), nil
	}
	return now.UnixNano(), new(now.UnixNano() - c.base - int64(now.Sub(c.started)))
}

// readClock returns the wall clock, and the step of it that the state has yet to follow.
func (r *Replica) readClock() (wall, step int64) {
	wall, offset := r.clock.stamp()
	if offset == nil {
		return wall, 0
	}
	return wall, r.cfg.Machine.Root().PendingStep(*offset)
}

// Now returns the time with which the deadlines in the local state are to be compared.
// It differs from the wall clock only while that disagrees with the state.
func (r *Replica) Now() time.Time {
	wall, step := r.readClock()
	return time.Unix(0, wall-step)
}

// keepTime runs the steady clock until the replica closes. On the leader it also commits
// the steps of the wall clock, which would otherwise wait for the next write.
func (r *Replica) keepTime() {
	for {
		select {
		case <-tick.After(clockInterval):
		case <-r.stop:
			return
		}
		root := r.cfg.Machine.Root()
		self, registered := root.Server(r.ID())
		r.clock.follow(root.Meta(), registered && self.GetBootId() == r.cfg.BootID)
		_, step := r.readClock()
		if step == 0 || r.LeaderTerm() == 0 {
			continue
		}
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		_, err := r.Propose(ctx, r.newTick())
		cancel()
		if err == nil {
			r.cfg.Logger.Warn("the leader's clock has stepped; deadlines moved with it", "by", time.Duration(step).Round(time.Second))
		}
	}
}
