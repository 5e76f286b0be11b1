package actors

import (
	"time"

	"trivet/fsm"
	"trivet/internal/actor"
)

// moduleSettle lets the answers of many nodes come together: each look at a
// module is one at all its nodes.
const moduleSettle = 20 * time.Millisecond

// spawnModule starts the actor of a module, and of its rollouts.
func (l *Leader) spawnModule(name string) (actor.Ref[rowMsg], error) {
	return l.spawnRow(l.modules, name, "module", func() rowSpec {
		var state proposalState
		return rowSpec{
			key: rowKey{fsm.TableModules, name}, alive: &l.counters.modules, settle: moduleSettle,
			look: func(ctx *actor.Ctx[rowMsg], answer outcome) (d decision) {
				d = decideModule(l.cfg.Replicator.Root(), name, l.sys.Now(), &l.cfg.Limits)
				state, d = state.throttle(d, name, l.clock.now(), answer, &l.cfg.Limits)
				for _, c := range d.Commands {
					if a := c.GetAdvanceRollout(); a != nil {
						ctx.Logger().Info("advancing rollout", "id", a.GetId(), "rollback", a.GetRollBack(), "reason", a.GetMessage())
					}
				}
				return d
			},
		}
	})
}
