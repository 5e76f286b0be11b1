//go:build linux

package forward

import (
	"context"
	"maps"
	"sync"
	"time"

	"trivet/internal/timing/tick"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

// reportInterval is the time for which missed connections are collected into one report.
const reportInterval = 500 * time.Millisecond

// A BypassCause explains why intercepted traffic reached the application without
// passing through the forwarder.
type BypassCause string

// Causes for [Pod.RecordBypassed].
const (
	BypassOwnerAway                 = BypassCause(reasonOwnerAway)
	BypassOverloaded                = BypassCause(reasonOverloaded)
	BypassNodeStalled   BypassCause = "node_stalled"
	BypassAgentStarting BypassCause = "agent_starting"
	BypassNotMoved      BypassCause = "not_moved"
)

// RecordBypassed schedules a report to the client of t. A count of 0 means that the
// number of connections is unknown.
func (p *Pod) RecordBypassed(t Target, cause BypassCause, count uint64) {
	p.missed.add(t, reason(cause), false, count)
}

// recordMissed counts s for all intercepts of its port.
func (s inbound) recordMissed(cause reason, dropped bool) {
	for _, t := range s.pod.Routes.rulesOf(s.port()).targets {
		s.pod.missed.add(t, cause, dropped, 1)
	}
}

type missedKey struct {
	intercept, client string
	cause             reason
	// dropped is set if the connections reached nobody. uncounted keeps the report of an unknown
	// number, whose count is 0, from vanishing in a sum.
	dropped, uncounted bool
}

// missedCounts holds the connections that a pod has yet to report to its clients. It
// has a few entries per intercept at most.
type missedCounts struct {
	mu     sync.Mutex
	counts map[missedKey]uint64 // guarded by mu
}

func (m *missedCounts) add(t Target, cause reason, dropped bool, count uint64) {
	if t.Transport != Carrier {
		return // the Telepresence protocol has no such report
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.counts == nil {
		m.counts = map[missedKey]uint64{}
	}
	m.counts[missedKey{t.Intercept, t.Client, cause, dropped, count == 0}] += count
}

func (m *missedCounts) snapshot() map[missedKey]uint64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	return maps.Clone(m.counts)
}

func (m *missedCounts) subtract(key missedKey, count uint64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.counts[key] -= count
	if m.counts[key] == 0 {
		delete(m.counts, key)
	}
}

// Report sends clients the warnings about pod and the counts of connections that did
// not reach them, until ctx is done. Reports are kept until the client confirms them
// or the intercept is removed.
func (f *Forwarder) Report(ctx context.Context, pod *Pod) {
	for tick.Wait(ctx, reportInterval) == nil {
		for _, e := range pod.warnings.collect(pod.Routes) {
			warning := &carrierv1.Warning{Intercept: e.intercept, Message: e.Message, Hint: e.Hint, Older: e.older}
			e.pending = !f.sendReport(ctx, e.client, &carrierv1.Open{Target: &carrierv1.Open_Warning{Warning: warning}})
		}
		for key, count := range pod.missed.snapshot() {
			missed := &carrierv1.Missed{Intercept: key.intercept, Count: count, Reason: string(key.cause), Dropped: key.dropped}
			report := &carrierv1.Open{Target: &carrierv1.Open_Missed{Missed: missed}}
			if !pod.Routes.hasIntercept(key.intercept) || f.sendReport(ctx, key.client, report) {
				pod.missed.subtract(key, count)
			}
		}
	}
}

// sendReport reports whether the client has confirmed the report.
func (f *Forwarder) sendReport(ctx context.Context, client string, report *carrierv1.Open) bool {
	if present, _ := f.Present(client); !present {
		return false
	}
	st, err := f.cfg.Carriers.Open(ctx, client, report)
	if err != nil {
		return false
	}
	defer st.Close()
	return st.WaitAccepted(ctx) == nil
}
