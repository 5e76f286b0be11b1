package actors

import (
	"trivet/internal/actor"
	commandv1 "trivet/proto/trivet/command/v1"
)

// spawnIntercept starts the actor of an intercept.
func (l *Leader) spawnIntercept(row *commandv1.InterceptRow) (actor.Ref[rowMsg], error) {
	id := row.Id
	var seen instant
	if row.CreateRevision > l.startRevision {
		seen = l.clock.now()
	}
	return l.spawnRow(l.intercepts, id, "intercept", func() rowSpec {
		state := interceptState{FirstSeen: seen}
		return rowSpec{
			alive: &l.counters.intercepts,
			decide: func(ctx *actor.Ctx[rowMsg], result outcome) (d decision) {
				root := l.cfg.Replicator.Root()
				row, _ := root.Intercept(id)
				state, d = decideIntercept(row, state, l.clock.now(), interceptEvent{
					Owner: l.attachments.interceptOwner(root, row), Wall: l.cfg.Now(), Outcome: result,
				}, &l.cfg.Limits)
				for _, e := range d.Effects {
					ctx.Logger().Info(string(e), "revision", row.GetModifyRevision(),
						"disposition", row.GetDisposition().String(), "owner", row.GetOwnerState().String())
				}
				return d
			},
		}
	})
}
