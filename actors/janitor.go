package actors

import (
	"context"
	"time"

	"trivet/fsm"
	"trivet/internal/actor"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// maxAwakeSessions bounds the running session actors. Further overdue sessions
	// wait for the next tick.
	maxAwakeSessions = 2048
	// maxExpiries is the number of sessions in one ExpireSessions command.
	maxExpiries = 256
	// expiryDelay batches the expiries of the sessions woken by one tick.
	expiryDelay = 10 * time.Millisecond
)

// janitorMsg is a message to the janitor.
type janitorMsg interface{ isJanitorMsg() }

type (
	// ticked comes every Limits.Tick.
	ticked struct{}
	// expiry is a session actor's request to expire its session.
	expiry struct {
		item *commandv1.ExpireSessions_Item
		from actor.Ref[sessionMsg]
	}
	// batchReady ends the wait for more expiries.
	batchReady struct{}
	// batchDone carries the outcome of a batch.
	batchDone struct {
		batch   []expiry
		outcome outcome
	}
)

func (ticked) isJanitorMsg()     {}
func (expiry) isJanitorMsg()     {}
func (batchReady) isJanitorMsg() {}
func (batchDone) isJanitorMsg()  {}

// janitor drives the clock and the wheels, wakes sessions that are due,
// proposes expiries in batches, one batch at a time, and ends quarantines.
type janitor struct {
	l         *Leader
	queue     []expiry // at most maxAwakeSessions
	batching  bool     // a batchReady is pending
	proposing bool     // a batch is in flight
}

// requestExpiry sends e to the janitor. It returns false if the janitor is
// unavailable or its mailbox is full.
func (l *Leader) requestExpiry(e expiry) bool {
	ref := l.janitor.Load()
	return ref != nil && ref.Offer(e) == nil
}

// Start starts the tick. Requests lost in a restart time out, and their senders
// retry.
func (j *janitor) Start(ctx *actor.Ctx[janitorMsg]) error {
	self := ctx.Self()
	j.l.janitor.Store(&self)
	j.tick(ctx)
	return nil
}

// Handle processes one message.
func (j *janitor) Handle(ctx *actor.Ctx[janitorMsg], m janitorMsg) error {
	switch m := m.(type) {
	case ticked:
		j.tick(ctx)
	case expiry:
		j.queue = append(j.queue, m)
		j.scheduleBatch(ctx)
	case batchReady:
		j.batching = false
		j.proposeBatch(ctx)
	case batchDone:
		j.notifySessions(m)
		j.proposing = false
		j.scheduleBatch(ctx)
	}
	return nil
}

// Stop has nothing to release.
func (*janitor) Stop(*actor.Ctx[janitorMsg], actor.Reason) {}

// tick wakes overdue sessions and ends quarantines. It accounts for a pause first,
// so that the pause does not count as missed heartbeats.
func (j *janitor) tick(ctx *actor.Ctx[janitorMsg]) {
	ctx.After(j.l.cfg.Limits.Tick, ticked{})
	if gap := j.l.clock.tick(); gap > 0 {
		j.l.counters.pauses.Add(1)
		j.l.counters.paused.Add(int64(gap))
		ctx.Logger().Warn("process was paused; extending all deadlines", "gap", gap)
	}
	now := j.l.clock.now()
	room := maxAwakeSessions - int(j.l.counters.awake.Load())
	for _, s := range j.l.sessions.activateDue(now, room) {
		j.l.wakeSession(s)
	}
	if keys := j.l.quarantine.release(now); len(keys) > 0 {
		for _, key := range keys {
			j.l.dirty.add(key)
		}
		j.l.kickProjector()
	}
}

// scheduleBatch proposes a full batch at once and a partial one after expiryDelay.
func (j *janitor) scheduleBatch(ctx *actor.Ctx[janitorMsg]) {
	switch {
	case j.proposing || len(j.queue) == 0:
	case len(j.queue) >= maxExpiries:
		j.proposeBatch(ctx)
	case !j.batching:
		j.batching = true
		ctx.After(expiryDelay, batchReady{})
	}
}

// proposeBatch starts the next batch unless one is in flight.
func (j *janitor) proposeBatch(ctx *actor.Ctx[janitorMsg]) {
	if j.proposing || len(j.queue) == 0 {
		return
	}
	n := min(len(j.queue), maxExpiries)
	batch := append([]expiry(nil), j.queue[:n]...)
	rest := copy(j.queue, j.queue[n:])
	clear(j.queue[rest:])
	j.queue = j.queue[:rest]
	j.proposing = true
	l := j.l
	ctx.Go("expire", func(ctx context.Context) janitorMsg {
		return batchDone{batch: batch, outcome: l.expireSessions(ctx, batch)}
	})
}

// notifySessions sends a batch's outcome to its actors. Each awaits one message, so
// its mailbox has room.
func (j *janitor) notifySessions(m batchDone) {
	for _, e := range m.batch {
		// Offer fails only if the actor has stopped.
		_ = e.from.Offer(sessionMsg{m.outcome})
	}
}

// expireSessions confirms leadership and then expires the sessions in batch that
// are still overdue.
func (l *Leader) expireSessions(ctx context.Context, batch []expiry) outcome {
	if !l.confirmLeadership(ctx) {
		return outcomeUnknown
	}
	items := make([]*commandv1.ExpireSessions_Item, 0, len(batch))
	for _, e := range batch {
		if l.sessions.overdue(e.item.SessionId, e.item.SeenModifyRevision) {
			items = append(items, e.item)
		}
	}
	l.counters.expiriesDropped.Add(uint64(len(batch) - len(items)))
	if len(items) == 0 {
		return outcomeRejected
	}
	l.counters.expiriesProposed.Add(uint64(len(items)))
	out := l.propose(ctx, []*commandv1.Command{{Op: &commandv1.Command_ExpireSessions{
		ExpireSessions: &commandv1.ExpireSessions{Items: items},
	}}})
	root := l.cfg.Replicator.Root()
	l.counters.expired.Add(countDeleted(root, items))
	return out
}

// countDeleted counts the sessions in items that were deleted or recreated.
func countDeleted(root *fsm.Root, items []*commandv1.ExpireSessions_Item) (n uint64) {
	for _, item := range items {
		row, ok := root.Session(item.SessionId)
		if !ok || row.CreateRevision > item.SeenModifyRevision {
			n++
		}
	}
	return n
}
