//go:build linux

package grants

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"trivet/internal/auth/ticket"
)

func TestUncheckedStreamEndsWithItsLease(t *testing.T) {
	const lease = ticket.DefaultAccessLease
	for name, tc := range map[string]struct {
		rounds, wantEnded bool
		staleness         time.Duration
	}{
		"checked":     {rounds: true},
		"no rounds":   {wantEnded: true},
		"stale state": {rounds: true, staleness: lease, wantEnded: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t)
			w.staleness = tc.staleness
			if tc.rounds {
				go w.Run(t.Context())
			}
			s := new(heldStream)
			s.ctx, s.cancel = context.WithCancelCause(context.WithValue(t.Context(), streamKey{}, s))
			w.Hold(s.ctx, func(context.Context) error { return nil })
			time.Sleep(lease + time.Second)
			if ended := s.ctx.Err() != nil; ended != tc.wantEnded {
				t.Errorf("%s: ended = %t, want %t", name, ended, tc.wantEnded)
			}
			if err := w.Probe(); (err == nil) != tc.rounds {
				t.Errorf("%s: Probe() = %v", name, err)
			}
		})
	}
}
