//go:build linux

package bench

import (
	"context"
	"fmt"
	"time"
)

// roundTimeout bounds one failover, including recovery.
const roundTimeout = 90 * time.Second

// A failoverSample holds the timings of one failover in milliseconds.
type failoverSample struct {
	// firstWrite and leaderWrite run from the fault to the first write acknowledged
	// by any server and by the new leader. electionToWrite runs from the election to
	// the latter.
	firstWrite, leaderWrite, electionToWrite, slowestWrite float64
	// elected runs from the fault to the election.
	elected float64
	// lost is the number of sessions and intercepts missing afterward.
	lost float64
}

// failoverRound fails the leader once and waits for all servers to recover.
func failoverRound(ctx context.Context, m failureMode, st *store, t *trivetStore, pop *population) (failoverSample, error) {
	ctx, cancel := context.WithTimeout(ctx, roundTimeout)
	defer cancel()
	leader, err := st.leader(ctx)
	if err != nil {
		return failoverSample{}, err
	}
	p, err := connectProbes(ctx, st)
	if err != nil {
		return failoverSample{}, err
	}
	defer func() { _ = p.close() }() // does not affect the result
	logOffsets := make([]int64, len(st.procs))
	for i, proc := range st.procs {
		logOffsets[i] = proc.LogSize()
	}
	exclude := leader
	if m.keepsLeader {
		exclude = -1
	}
	at := time.Now()
	if m.keepsLeader {
		// inject blocks until the transfer is complete, so start probing first.
		p.start(ctx, st, exclude)
	}
	if err := m.inject(ctx, st, t, leader); err != nil {
		return failoverSample{}, err
	}
	if !m.keepsLeader {
		p.start(ctx, st, exclude)
	}
	r, err := watchFailover(ctx, st, p, leader, at, logOffsets)
	if err != nil {
		return failoverSample{}, err
	}
	if err := m.heal(ctx, st, t, leader); err != nil {
		return failoverSample{}, err
	}
	if err := st.awaitWritable(ctx); err != nil {
		return failoverSample{}, err
	}
	if pop != nil && st == &t.store {
		r.lost, err = pop.countLost(ctx)
	}
	return r, err
}

// watchFailover waits until a new leader accepts a write and then stops the probes.
// It ignores writes acknowledged before the election, which the old leader may have
// committed.
func watchFailover(ctx context.Context, st *store, p *probes, old int, at time.Time, logOffsets []int64) (failoverSample, error) {
	latest := election{winner: -1}
	err := pollUntil(ctx, func() (bool, error) {
		if err := latest.update(st, old, at, logOffsets); err != nil || latest.winner < 0 {
			return false, err
		}
		_, ok := p.firstAfter(latest.at, latest.winner)
		return ok, nil
	})
	writes := p.stop()
	if err != nil {
		return failoverSample{}, fmt.Errorf("wait for a new leader and a write through it: %w", err)
	}
	first, _ := p.firstAfter(latest.at, -1)
	viaLeader, _ := p.firstAfter(latest.at, latest.winner)
	r := failoverSample{
		firstWrite:      millis(first.acked.Sub(at)),
		leaderWrite:     millis(viaLeader.acked.Sub(at)),
		electionToWrite: millis(viaLeader.acked.Sub(latest.at)),
		elected:         millis(latest.at.Sub(at)),
	}
	for _, w := range writes {
		r.slowestWrite = max(r.slowestWrite, millis(w.acked.Sub(w.start)))
	}
	return r, nil
}

// An election is a server's win of the leadership.
type election struct {
	winner int // -1 if there has been none
	at     time.Time
}

// update sets e to the latest election since the fault that a server other than old has logged.
func (e *election) update(st *store, old int, fault time.Time, logOffsets []int64) error {
	for i, proc := range st.procs {
		if i == old {
			continue
		}
		text, err := proc.LogSince(logOffsets[i])
		if err != nil {
			return err
		}
		if when, ok := st.electionTime(text); ok && when.After(e.at) && when.After(fault.Add(-time.Millisecond)) {
			e.winner, e.at = i, when
		}
	}
	return nil
}
