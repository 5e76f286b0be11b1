package agent

import (
	"context"
	"errors"
	"slices"

	"trivet/internal/actor"
	"trivet/node/traffic/forward"
)

// replacement tracks the latest call to Config.Replace.
type replacement struct {
	containers []string // sorted
	pending    bool
	err        error
	retry      bool // repeat the call even if containers is unchanged
}

var errPauseAborted = errors.New("agent stopped while pausing the container")

// pauseReplaced pauses the containers that p replaces and resumes the others. Ports
// in failed are not armed, so they still need their container.
func (a *agentActor) pauseReplaced(ctx *actor.Ctx[Msg], p plan, failed map[forward.Port]error) {
	if a.cfg.Replace == nil {
		return
	}
	var containers []string
	for port, s := range p.Ports {
		if s.Replace && !s.Away && a.pod != nil && failed[port] == nil && !slices.Contains(containers, s.Container) {
			containers = append(containers, s.Container)
		}
	}
	slices.Sort(containers)
	if slices.Equal(containers, a.replaced.containers) && !a.replaced.retry {
		return
	}
	a.replaced = replacement{containers: containers, pending: true}
	done := a.cfg.Replace(a.cfg.Pod.UID, containers)
	ctx.Go("replace", func(ctx context.Context) Msg {
		select {
		case err := <-done:
			return replaced{containers, err}
		case <-ctx.Done():
			return replaced{containers, errPauseAborted}
		}
	})
}

func (a *agentActor) onReplaced(ctx *actor.Ctx[Msg], m replaced) {
	if !slices.Equal(m.containers, a.replaced.containers) {
		return // superseded by a later request
	}
	a.replaced.pending, a.replaced.err = false, m.err
	a.reconcile(ctx)
}

// retryReplacing makes the next reconciliation retry a failed pause.
func (a *agentActor) retryReplacing() { a.replaced.retry = a.replaced.err != nil }

// resumeReplaced resumes all paused containers.
func (a *agentActor) resumeReplaced() {
	if len(a.replaced.containers) > 0 {
		a.cfg.Replace(a.cfg.Pod.UID, nil)
	}
	a.replaced = replacement{}
}
