package fsm

import (
	"math"
	"slices"

	"google.golang.org/protobuf/proto"

	commandv1 "trivet/proto/trivet/command/v1"
)

// minStep is the least change of the leader's clock, in nanoseconds, that moves
// deadlines. Synchronized servers differ by less.
const minStep = 2e9

// maxTick bounds how far one command advances the steady time, so that a step which the
// leader could not measure does not expire writers.
const maxTick = 10 * 60 * 1e9

func (t *tx) now() int64 { return t.work.meta.GetTime() }

// steadyNow returns the time by which idle writers expire.
func (t *tx) steadyNow() int64 { return t.work.meta.GetSteadyTime() }

// PendingStep returns how far, in nanoseconds, the leader's clock has stepped since the
// last command if it now has the given Command.clock_offset. Small changes yield 0.
func (r *Root) PendingStep(offset int64) int64 {
	step := offset - r.meta.GetClockOffset()
	if max(step, -step) < minStep {
		return 0
	}
	return step
}

// advanceTime sets the time to the command's time. If the leader's clock has stepped,
// all running timers move with it, so that each keeps its remaining duration.
func (t *tx) advanceTime() {
	meta, now := t.work.meta, t.cmd.GetTime()
	var measured int64
	if t.cmd.ClockOffset != nil {
		measured = t.work.PendingStep(t.cmd.GetClockOffset())
	}
	// No stored time may end up in the future, regardless of the step that the leader has measured.
	step := min(measured, now-meta.GetTime())
	if max(step, -step) >= minStep {
		t.moveTimers(step)
		meta.Time += step
		meta.ClockOffset += step
	}
	if measured != 0 {
		meta.ClockOffset = t.cmd.GetClockOffset()
	}
	elapsed := max(now-meta.GetTime(), 0)
	meta.Time += elapsed
	if meta.SteadyTime == 0 {
		meta.SteadyTime = meta.GetTime()
	} else {
		meta.SteadyTime += min(elapsed, maxTick)
	}
}

// moveTimers adds step to the times from which pending timeouts are measured. Times that
// only record the past, such as creation times, stay as they were written.
func (t *tx) moveTimers(step int64) {
	w := t.work
	moveTimes(t, &w.intercepts, step, func(r *commandv1.InterceptRow) []*int64 {
		return []*int64{&r.CreatedAt, &r.ModifiedAt, &r.LeaseUntil, &r.AwaySince}
	})
	moveTimes(t, &w.tokens, step, func(r *commandv1.TokenRow) []*int64 { return []*int64{&r.CreatedAt, &r.ExpiresAt} })
	moveTimes(t, &w.identities, step, func(r *commandv1.IdentityRow) []*int64 { return []*int64{&r.DeniedAt} })
	moveTimes(t, &w.instances, step, func(r *commandv1.InstanceRow) []*int64 { return []*int64{&r.AssignedAt, &r.ReportedAt} })
	moveTimes(t, &w.rollouts, step, func(r *commandv1.RolloutRow) []*int64 {
		if r.GetEndedAt() != 0 {
			return nil
		}
		return []*int64{&r.WaveStartedAt, &r.CountsRequestedAt}
	})
}

// moveTimes adds step to the given fields of each row. Zero means unset and stays.
func moveTimes[R proto.Message](t *tx, tb *table[R], step int64, fields func(R) []*int64) {
	for _, old := range slices.Collect(tb.all) {
		row, changed := edit(old), false
		for _, at := range fields(row) {
			if *at != 0 {
				*at, changed = max(min(*at, math.MaxInt64-max(step, 0))+step, 1), true
			}
		}
		if changed {
			put(t, tb, row)
		}
	}
}

// tick drops what expires without an owner to ask for that.
func (t *tx) tick(*commandv1.Tick) *commandv1.Result {
	for _, row := range t.work.ExpiredBundles(t.now()) {
		t.discardBundle(discardedBundle{row: row})
	}
	if t.work.HasAbandonedUpload(t.now()) {
		t.dropParts()
	}
	return done()
}
