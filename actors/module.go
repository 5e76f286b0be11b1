package actors

import (
	"time"

	"trivet/fsm"
	"trivet/internal/actor"
	commandv1 "trivet/proto/trivet/command/v1"
)

// moduleDebounce batches the results of nodes that answer at the same time.
const moduleDebounce = 20 * time.Millisecond

// ScanPause returns the time to leave between two looks at a module on all nodes. One look for each
// node's report would make a rollout cost the square of their number.
func ScanPause(root *fsm.Root) time.Duration {
	const perNode = 100 * time.Microsecond // some tens of times what the look takes
	return time.Duration(root.Len(fsm.TableNodes)) * perNode
}

// spawnModule starts the actor that drives a module and its rollouts.
func (l *Leader) spawnModule(name string) (actor.Ref[rowMsg], error) {
	return l.spawnRow(l.modules, name, "module", func() rowSpec {
		var state proposalState
		return rowSpec{
			alive:    &l.counters.modules,
			debounce: func() time.Duration { return max(moduleDebounce, ScanPause(l.cfg.Replicator.Root())) },
			decide: func(ctx *actor.Ctx[rowMsg], result outcome) (d decision) {
				d = decideModule(l.cfg.Replicator.Root(), name, l.cfg.Now(), &l.cfg.Limits)
				state, d = state.throttle(d, name, l.clock.now(), result, &l.cfg.Limits)
				for _, c := range d.Commands {
					if a := c.GetAdvanceRollout(); a != nil && a.GetStep() != commandv1.AdvanceRollout_STEP_COUNT {
						rollback := a.GetStep() == commandv1.AdvanceRollout_STEP_ROLL_BACK
						ctx.Logger().Info("advancing rollout", "id", a.GetId(), "rollback", rollback, "reason", a.GetMessage())
					}
				}
				return d
			},
		}
	})
}
