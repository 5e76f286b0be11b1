package actors

import (
	"cmp"
	"context"
	"maps"
	"slices"

	"trivet/internal/actor"
	commandv1 "trivet/proto/trivet/command/v1"
)

// maxExpiries is the number of sessions in one command.
const maxExpiries = 256

// janitorMsg is a message that the janitor sends itself.
type janitorMsg int

const (
	ticked       janitorMsg = iota // comes every Limits.Tick
	expiriesDone                   // the worker that proposes expiries has returned
	presenceDone                   // the worker that records presence has returned
)

// The janitor drives the clock, and proposes in batches the
// expiries of overdue clients and the expiries that the agents' actors have requested. It
// also records which clients are absent.
type janitor struct {
	l         *Leader
	expiring  bool // a worker is proposing expiries
	recording bool // a worker is recording presence
}

// Start starts the tick. Requests lost in a restart are repeated by their senders.
func (j *janitor) Start(ctx *actor.Ctx[janitorMsg]) error {
	j.tick(ctx)
	return nil
}

// Handle processes one message.
func (j *janitor) Handle(ctx *actor.Ctx[janitorMsg], m janitorMsg) error {
	switch m {
	case ticked:
		j.tick(ctx)
	case expiriesDone:
		j.expiring = false
	case presenceDone:
		j.recording = false
	}
	return nil
}

// Stop has nothing to release.
func (*janitor) Stop(*actor.Ctx[janitorMsg], actor.Reason) {}

func (j *janitor) tick(ctx *actor.Ctx[janitorMsg]) {
	l := j.l
	ctx.After(l.cfg.Limits.Tick, ticked)
	// Account for a pause first, so that it does not count as missed heartbeats.
	if gap := l.clock.tick(); gap > 0 {
		ctx.Logger().Warn("process was paused; extending all deadlines", "gap", gap)
	}
	now := l.clock.now()
	j.startExpiries(ctx, now)
	j.startRecording(ctx, now)
}

func (j *janitor) startExpiries(ctx *actor.Ctx[janitorMsg], now instant) {
	l := j.l
	// Requests accumulate meanwhile, so a slow log gets larger batches, not more.
	if j.expiring {
		return
	}
	due := slices.AppendSeq(l.sessions.overdueClients(now), maps.Keys(l.expiries.drain()))
	if len(due) == 0 {
		return
	}
	j.expiring = true
	ctx.Go("expire", func(ctx context.Context) janitorMsg {
		l.expireSessions(ctx, due)
		return expiriesDone
	})
}

func (j *janitor) startRecording(ctx *actor.Ctx[janitorMsg], now instant) {
	if j.recording {
		return
	}
	ids := j.l.sessions.misrecordedClients(now)
	if len(ids) == 0 {
		return
	}
	j.recording = true
	ctx.Go("presence", func(ctx context.Context) janitorMsg {
		j.l.recordPresence(ctx, ids)
		return presenceDone
	})
}

// recordPresence corrects SessionRow.absent of the given clients, one batch at a time. It gives
// up at the first failure: the remaining rows stay wrong and are found again.
func (l *Leader) recordPresence(ctx context.Context, ids []string) {
	for batch := range slices.Chunk(ids, maxExpiries) {
		op := new(commandv1.SetSessionPresence)
		for _, id := range batch {
			// The table misses a stream that was reported before the session was loaded.
			l.attachments.repeatAttached(id)
			s, ok := l.sessions.load(id)
			switch absent := l.clock.now() > s.PresentUntil; {
			case !ok, absent == s.row.GetAbsent():
			case absent:
				op.Absent = append(op.Absent, id)
			default:
				op.Present = append(op.Present, id)
			}
		}
		if len(op.Absent)+len(op.Present) == 0 {
			continue
		}
		cmd := &commandv1.Command{Op: &commandv1.Command_SetSessionPresence{SetSessionPresence: op}}
		if l.propose(ctx, []*commandv1.Command{cmd}) != outcomeApplied {
			return
		}
	}
}

// expireSessions expires the sessions in due that are still overdue, one batch at a
// time. It gives up at the first failure: the remaining sessions stay overdue and are found again.
func (l *Leader) expireSessions(ctx context.Context, due []expiry) {
	obsolete := func(e expiry) bool { return !l.sessions.overdue(e) }
	// A request may have been repeated while the previous worker was serving it.
	due = slices.DeleteFunc(due, obsolete)
	// Sort to keep simulations deterministic.
	slices.SortFunc(due, func(a, b expiry) int { return cmp.Compare(a.id, b.id) })
	for batch := range slices.Chunk(due, maxExpiries) {
		// A deposed leader gets no heartbeats, so every session looks overdue to it.
		if !l.confirmLeadership(ctx) {
			return
		}
		// Heartbeats that a partition had delayed may have arrived by now.
		confirmed := slices.DeleteFunc(batch, obsolete)
		l.counters.expiriesDropped.Add(uint64(len(batch) - len(confirmed)))
		if len(confirmed) > 0 && l.proposeExpiries(ctx, confirmed) != outcomeApplied {
			return
		}
	}
}

func (l *Leader) proposeExpiries(ctx context.Context, batch []expiry) outcome {
	op := new(commandv1.ExpireSessions)
	for _, e := range batch {
		op.Items = append(op.Items, &commandv1.ExpireSessions_Item{SessionId: e.id, SeenModifyRevision: e.revision})
	}
	result := l.propose(ctx, []*commandv1.Command{{Op: &commandv1.Command_ExpireSessions{ExpireSessions: op}}})
	if result == outcomeApplied {
		l.log.Info("sessions expired", "count", len(batch), "first", batch[0].id)
	}
	return result
}
