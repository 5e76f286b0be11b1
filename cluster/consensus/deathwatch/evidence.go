package deathwatch

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"trivet/internal/notify"
	"trivet/internal/runtime/panics"
)

const (
	// exchangeTimeout bounds an evidence RPC. It must exceed observeTimeout.
	exchangeTimeout = 500 * time.Millisecond
	// observeTimeout is how long a response waits for this server to observe the exit
	// too. A process's connections close within milliseconds of each other.
	observeTimeout = 200 * time.Millisecond
	// quorumTimeout bounds the wait for a majority. After that, Raft's timeouts take
	// over.
	quorumTimeout = time.Second
	// evidenceTTL is how long another server's evidence counts. A server that still
	// sees the failure renews it in the next exchange.
	evidenceTTL = 2 * time.Second
	// maxTallies limits the Raft terms for which evidence is kept.
	maxTallies = 4
)

// Evidence is one voter's observation of a leader's exit.
type Evidence struct {
	// From is the voter, Leader the leader of Term.
	From   string
	Leader string
	Term   uint64
	// Seen reports whether From observed the exit itself.
	Seen bool
	// LastTerm and LastIndex identify From's last log entry.
	LastTerm, LastIndex uint64
	// Newest is the newest term that From has seen or voted in.
	Newest uint64
}

type leaderTerm struct {
	leader string
	term   uint64
}

// A tally collects the evidence about one leader and term.
type tally struct {
	seen map[string]timedEvidence
	// changed is broadcast when evidence arrives.
	changed notify.Signal
}

type timedEvidence struct {
	Evidence
	at time.Time
}

// tallyLocked returns the tally for key, creating it if necessary.
func (w *Watch) tallyLocked(key leaderTerm) *tally {
	q := w.tallies[key]
	if q == nil {
		byTerm := func(a, b leaderTerm) int { return cmp.Compare(a.term, b.term) }
		for len(w.tallies) >= maxTallies {
			delete(w.tallies, slices.MinFunc(slices.Collect(maps.Keys(w.tallies)), byTerm))
		}
		q = &tally{seen: make(map[string]timedEvidence)}
		w.tallies[key] = q
	}
	return q
}

// record stores a voter's evidence.
func (w *Watch) record(key leaderTerm, e Evidence) {
	w.mu.Lock()
	defer w.mu.Unlock()
	q := w.tallyLocked(key)
	q.seen[e.From] = timedEvidence{e, time.Now()}
	q.changed.Broadcast()
}

// withdraw retracts this server's evidence about a server that proved to be alive.
func (w *Watch) withdraw(server string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for key, q := range w.tallies {
		if key.leader == server {
			delete(q.seen, w.cfg.Self)
		}
	}
}

func (w *Watch) localEvidence(key leaderTerm, seen bool) Evidence {
	e := Evidence{From: w.cfg.Self, Leader: key.leader, Term: key.term, Seen: seen, Newest: w.cfg.Raft.Term()}
	e.LastTerm, e.LastIndex = w.cfg.Raft.LastEntry()
	return e
}

// awaitQuorum shares this server's evidence and waits for a majority to agree. rank
// orders the agreeing voters by log, starting at 0.
func (w *Watch) awaitQuorum(ctx context.Context, key leaderTerm) (rank int, agreed bool) {
	w.record(key, w.localEvidence(key, true))
	ctx, cancel := context.WithTimeout(ctx, quorumTimeout)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	w.mu.Lock()
	others := slices.Clone(w.voters)
	w.mu.Unlock()
	for _, v := range others {
		if v.ID == w.cfg.Self || v.ID == key.leader {
			continue
		}
		wg.Go(func() {
			defer panics.Recover(nil) // like a voter that does not answer
			w.exchange(ctx, v, key)
		})
	}
	for {
		w.mu.Lock()
		q := w.tallyLocked(key)
		rank, agreed = w.rankLocked(q)
		changed := q.changed.Next()
		w.mu.Unlock()
		if agreed {
			return rank, true
		}
		select {
		case <-changed:
		case <-ctx.Done():
			w.unconfirmed.Add(1)
			w.cfg.Logger.Info("leader exit not confirmed by a majority", "leader", key.leader, "term", key.term)
			return 0, false
		}
	}
}

// exchange sends this server's evidence and records the response.
func (w *Watch) exchange(ctx context.Context, to Server, key leaderTerm) {
	ctx, cancel := context.WithTimeout(ctx, exchangeTimeout)
	defer cancel()
	e, err := w.cfg.Exchange(ctx, to, w.localEvidence(key, true))
	if err != nil {
		w.cfg.Logger.Debug("evidence exchange failed", "server", to.ID, "err", err)
		return
	}
	if e.Seen && e.From == to.ID {
		w.record(key, e)
	}
}

// rankLocked returns this server's rank and whether a majority observed the exit.
func (w *Watch) rankLocked(q *tally) (rank int, agreed bool) {
	var agreeing []Evidence
	for _, v := range w.voters {
		if e, ok := q.seen[v.ID]; ok && (v.ID == w.cfg.Self || time.Since(e.at) < evidenceTTL) {
			agreeing = append(agreeing, e.Evidence)
		}
	}
	slices.SortFunc(agreeing, func(a, b Evidence) int {
		return cmp.Or(cmp.Compare(b.LastTerm, a.LastTerm), cmp.Compare(b.LastIndex, a.LastIndex), cmp.Compare(a.From, b.From))
	})
	rank = slices.IndexFunc(agreeing, func(e Evidence) bool { return e.From == w.cfg.Self })
	return rank, rank >= 0 && len(agreeing) >= len(w.voters)/2+1
}

// HandleEvidence records another voter's evidence and returns this server's,
// waiting briefly to observe the exit.
func (w *Watch) HandleEvidence(ctx context.Context, e Evidence) Evidence {
	key := leaderTerm{e.Leader, e.Term}
	if leader, _ := w.cfg.Raft.Leader(); leader != key.leader || w.cfg.Raft.Term() != key.term {
		return w.localEvidence(key, false)
	}
	if e.Seen {
		w.record(key, e)
	}
	ctx, cancel := context.WithTimeout(ctx, observeTimeout)
	defer cancel()
	for {
		seen, changed := w.hasSeen(key)
		if seen {
			return w.localEvidence(key, true)
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return w.localEvidence(key, false)
		}
	}
}

// hasSeen reports whether this server has its own evidence for key. changed is closed when that may have changed.
func (w *Watch) hasSeen(key leaderTerm) (seen bool, changed <-chan struct{}) {
	w.mu.Lock()
	defer w.mu.Unlock()
	q := w.tallyLocked(key)
	_, seen = q.seen[w.cfg.Self]
	return seen, q.changed.Next()
}
