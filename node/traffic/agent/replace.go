package agent

import (
	"context"
	"errors"
	"slices"

	"trivet/internal/actor"
)

// replacement is what was last asked of Config.Replace.
type replacement struct {
	containers []string // sorted
	pending    bool
	err        error
	again      bool // it is to be asked for once more, though it is the same
}

// errUnanswered: whoever pauses containers has ended.
var errUnanswered = errors.New("nobody said whether its container is paused")

// replace has the apps paused that the plan replaces, and the others go on. failed are
// ports that are not armed: their app is still needed.
func (a *agentActor) replace(ctx *actor.Ctx[Msg], p plan, failed map[portID]error) {
	if a.cfg.Replace == nil {
		return
	}
	var containers []string
	for port, s := range p.Ports {
		if s.Replace && a.pod != nil && failed[port] == nil && !slices.Contains(containers, s.Container) {
			containers = append(containers, s.Container)
		}
	}
	slices.Sort(containers)
	if slices.Equal(containers, a.replaced.containers) && !a.replaced.again {
		return
	}
	a.replaced = replacement{containers: containers, pending: true}
	done := a.cfg.Replace(a.cfg.Pod.UID, containers)
	ctx.Go("replace", func(ctx context.Context) Msg {
		select {
		case err := <-done:
			return replaced{containers, err}
		case <-ctx.Done():
			return replaced{containers, errUnanswered}
		}
	})
}

func (a *agentActor) onReplaced(ctx *actor.Ctx[Msg], m replaced) {
	if !slices.Equal(m.containers, a.replaced.containers) {
		return // something else was asked for meanwhile
	}
	a.replaced.pending, a.replaced.err = false, m.err
	a.apply(ctx)
}

// retryReplacing has the next look at the plan ask again after a failure.
func (a *agentActor) retryReplacing() { a.replaced.again = a.replaced.err != nil }

// endReplacing has the apps go on.
func (a *agentActor) endReplacing() {
	if len(a.replaced.containers) > 0 {
		a.cfg.Replace(a.cfg.Pod.UID, nil)
	}
	a.replaced = replacement{}
}
