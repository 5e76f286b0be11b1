//go:build linux

// This file has probes that take the same paths as callers' requests, and change nothing but the time.

package engine

import (
	"context"
	"errors"
	"math"
	"time"

	commandv1 "trivet/proto/trivet/command/v1"
)

// ProbeReads makes a linearizable read.
func (e *Engine) ProbeReads(ctx context.Context) error {
	_, err := e.Read(ctx, Linearizable, 0)
	return err
}

// ProbeKeepalives sends the leader's actors the keepalive of a session that does not exist.
func (e *Engine) ProbeKeepalives(ctx context.Context) error {
	if err := e.Touch(ctx, "", time.Time{}); !errors.Is(err, ErrUnknownSession) {
		return err
	}
	return nil
}

// ProbeWrites makes a write if one is overdue. An idle cluster's log therefore does not grow.
func (e *Engine) ProbeWrites(ctx context.Context) error {
	if !e.writes.IsOverdue() {
		return nil
	}
	_, err := e.Propose(ctx, "", nil, &commandv1.Command{Op: &commandv1.Command_Tick{Tick: new(commandv1.Tick)}})
	return err
}

// Staleness returns the time since a leader last showed that the local state is current. A restart
// shows nothing, so the result is [math.MaxInt64] if there is no such evidence.
func (e *Engine) Staleness() time.Duration {
	if confirmed := e.confirmed.Load(); confirmed != nil {
		return time.Since(*confirmed)
	}
	if e.cfg.Replayed == nil || !e.cfg.Replayed() {
		return math.MaxInt64
	}
	// The state was current when a leader committed its last command.
	return time.Since(time.Unix(0, e.Root().Meta().GetTime())).Abs()
}
