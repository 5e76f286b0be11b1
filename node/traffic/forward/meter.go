//go:build linux

package forward

import (
	"sync"
	"time"

	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/tunnel"
)

// A Meter measures the traffic of each intercept. It reads the tunnels' own counters, so
// it adds no work per byte. It is safe for concurrent use.
type Meter struct {
	// total sums the bytes of all tunnels, up to their end or the last sample.
	total tunnel.Counters

	mu      sync.Mutex
	since   time.Time
	counts  map[string]*nodev1.InterceptCounts // since the last sample, by intercept
	tunnels map[*meteredTunnel]struct{}
	wasBusy bool // the last sample had traffic
}

type meteredTunnel struct {
	intercept            string
	read                 func() (toClient, fromClient uint64)
	toClient, fromClient uint64 // already counted
}

// NewMeter returns a Meter whose first sample starts now.
func NewMeter() *Meter {
	return &Meter{since: time.Now(), counts: map[string]*nodev1.InterceptCounts{}, tunnels: map[*meteredTunnel]struct{}{}}
}

// Sample returns the traffic since the previous call. The caller owns the result.
func (m *Meter) Sample() *nodev1.TrafficSample {
	m.mu.Lock()
	defer m.mu.Unlock()
	for t := range m.tunnels {
		m.collectLocked(t)
		m.countsLocked(t.intercept).OpenConnections++
	}
	sample := &nodev1.TrafficSample{Duration: int64(time.Since(m.since)), Intercepts: m.counts}
	m.wasBusy = len(m.counts) > 0
	m.since, m.counts = time.Now(), map[string]*nodev1.InterceptCounts{}
	return sample
}

// IsIdle reports whether the last sample had no traffic, and there has been none since.
func (m *Meter) IsIdle() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	// An open tunnel is in the counts of one of the two.
	return !m.wasBusy && len(m.counts) == 0
}

// trackTunnel measures a tunnel until stop is called. read returns its byte totals, and must not block.
func (m *Meter) trackTunnel(intercept string, read func() (toClient, fromClient uint64)) (stop func()) {
	t := &meteredTunnel{intercept: intercept, read: read}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.tunnels[t] = struct{}{}
	m.countsLocked(intercept).Connections++
	return func() {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.collectLocked(t)
		delete(m.tunnels, t)
	}
}

func (m *Meter) countRequest(intercept string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.countsLocked(intercept).Requests++
}

func (m *Meter) collectLocked(t *meteredTunnel) {
	to, from := t.read()
	counts := m.countsLocked(t.intercept)
	counts.BytesToClient += to - t.toClient
	counts.BytesFromClient += from - t.fromClient
	m.total.Out.Add(to - t.toClient)
	m.total.In.Add(from - t.fromClient)
	t.toClient, t.fromClient = to, from
}

func (m *Meter) countsLocked(intercept string) *nodev1.InterceptCounts {
	counts := m.counts[intercept]
	if counts == nil {
		counts = new(nodev1.InterceptCounts)
		m.counts[intercept] = counts
	}
	return counts
}
