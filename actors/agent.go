package actors

import (
	"trivet/internal/actor"
)

// stateExpiring is the state of an agent's actor whose deadline has passed.
const stateExpiring actor.State = "expiring"

// spawnAgent starts the actor of an agent session. It sleeps until the session's
// deadline, and then either finds that heartbeats have moved it or requests the
// expiry. Only an event that can shorten the deadline wakes it sooner.
func (l *Leader) spawnAgent(id string) (actor.Ref[rowMsg], error) {
	lim := &l.cfg.Limits
	return l.spawnRow(l.agents, id, "agent", func() rowSpec {
		return rowSpec{
			alive: &l.counters.agents,
			decide: func(ctx *actor.Ctx[rowMsg], _ outcome) decision {
				s, ok := l.sessions.load(id)
				if !ok {
					return decision{Done: true}
				}
				if left := s.deadline(lim).sub(l.clock.now()); left >= 0 {
					ctx.SetState(actor.StateRunning)
					// After a failover all sessions share one deadline. Do not wake them at once.
					return decision{Wake: left + 1 + spread(id, lim.Tick/2)}
				}
				ctx.SetState(stateExpiring)
				l.expiries.add(s.expiry())
				// The deletion of the row stops this actor. Should it not come, ask again.
				return decision{Wake: lim.RetryMax}
			},
		}
	})
}
