//go:build linux

package rowapi

import (
	"context"
	"maps"
	"sync"
	"time"

	"trivet/internal/retry"
)

const (
	// A tenant may work for one part in cpuDivisor of the time, and run ahead of that by
	// cpuBurst of work.
	cpuDivisor = 4
	cpuBurst   = 5 * time.Second
	// callCost is charged for each call, which is logged and makes the store write.
	callCost = 5 * time.Millisecond
	// profileCost is charged for starting a profile, which lists every process of the node.
	profileCost = 200 * time.Millisecond
	// inputByteCost is charged for each byte from a client, as if it were part of a tiny frame.
	inputByteCost = 200 * time.Nanosecond
)

// cpuShares holds the CPU time that the tenants of observers have used. The zero value is
// ready to use, and it is safe for concurrent use.
type cpuShares struct {
	mu      sync.Mutex
	tenants map[string]*cpuShare // guarded by mu
}

// A cpuShare lets the calls of one tenant work one at a time, at a limited rate.
type cpuShare struct {
	turn chan struct{} // holds a value while a call works

	// The mutex of cpuShares guards the remaining fields.
	paidUntil time.Time // when the work so far is within the rate
	meters    int
}

// A meter charges the work of one call to its tenant. It is not safe for concurrent use. A nil
// meter has no limits.
type meter struct {
	shares *cpuShares
	share  *cpuShare
	since  time.Time // zero unless the call has the turn
}

// open returns a stopped meter, which the caller must close.
func (s *cpuShares) open(tenant string) *meter {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.tenants == nil {
		s.tenants = make(map[string]*cpuShare)
	}
	now := time.Now()
	maps.DeleteFunc(s.tenants, func(_ string, c *cpuShare) bool { return c.meters == 0 && c.paidUntil.Before(now) })
	if s.tenants[tenant] == nil {
		s.tenants[tenant] = &cpuShare{turn: make(chan struct{}, 1)}
	}
	s.tenants[tenant].meters++
	return &meter{shares: s, share: s.tenants[tenant]}
}

// start waits for the tenant's turn, and until it has paid for its earlier work. The call must
// stop the meter before it waits for the client.
func (m *meter) start(ctx context.Context) error {
	if m == nil {
		return nil
	}
	select {
	case m.share.turn <- struct{}{}:
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	if wait := m.charge(0); wait > 0 && retry.Sleep(ctx, wait) != nil {
		<-m.share.turn
		return context.Cause(ctx)
	}
	m.since = time.Now()
	return nil
}

// stop charges the time since start, if the meter runs, and ends the turn.
func (m *meter) stop() {
	if m != nil && !m.since.IsZero() {
		m.charge(time.Since(m.since))
		m.since = time.Time{}
		<-m.share.turn
	}
}

// pause runs fn while the meter is stopped.
func (m *meter) pause(ctx context.Context, fn func() error) error {
	m.stop()
	if err := fn(); err != nil {
		return err
	}
	return m.start(ctx)
}

// charge records work and returns how long the tenant must wait before it does more.
func (m *meter) charge(work time.Duration) time.Duration {
	m.shares.mu.Lock()
	defer m.shares.mu.Unlock()
	now := time.Now()
	debt := max(m.share.paidUntil.Sub(now), 0) + cpuDivisor*work
	m.share.paidUntil = now.Add(debt)
	return debt - cpuDivisor*cpuBurst
}

func (m *meter) close() {
	m.stop()
	m.shares.mu.Lock()
	defer m.shares.mu.Unlock()
	m.share.meters--
}
