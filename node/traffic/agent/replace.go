package agent

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"trivet/internal/actor"
	"trivet/node/traffic/forward"
	"trivet/node/traffic/probes"
	"trivet/node/traffic/steal"
)

// managerGrace is how long containers stay paused without a manager, which would
// announce the pod's termination. It outlasts a leader election.
const managerGrace = 5 * time.Second

// replacement tracks the latest call to Config.Replace.
type replacement struct {
	containers []string // sorted
	pending    bool
	err        error
	retry      bool // repeat the call even if containers is unchanged
}

// pausePorts holds the results of probes.Guard.ReplacedPorts.
type pausePorts struct{ listening, answered []uint16 }

var (
	errPauseAborted = errors.New("agent stopped while pausing the container")
	errNoRuntime    = errors.New("it is not run by containerd")
	errNoManager    = errors.New("the node has lost the manager")
	errNoListener   = errors.New("it neither declares the port nor listens on it")
	errStarting     = errors.New("it is still starting")
)

// planPauses chooses the containers to pause, and adds the ports of their probes to p.
func (a *agentActor) planPauses(ctx *actor.Ctx[Msg], p plan) {
	next := map[string]pausePorts{}
	for port, s := range p.Ports {
		if !s.Replace || s.Away {
			continue
		}
		ports, err := a.preparePause(port, s)
		if err == nil {
			next[s.Container] = ports
		}
		s.NotPaused = err
		p.Ports[port] = s
		if errors.Is(err, errStarting) || errors.Is(err, errNoListener) {
			a.retryArming(ctx)
		}
		for _, number := range ports.answered {
			p.Answered[forward.Port{Number: number, Protocol: steal.TCP}] = true
		}
	}
	for port, s := range p.Ports {
		if _, paused := next[s.Container]; paused && !s.Away {
			p.Answered[port] = true
		}
	}
	a.pauses = next
}

// preparePause returns the ports of the container that s replaces, or the reason why it
// must keep running.
func (a *agentActor) preparePause(port forward.Port, s served) (ports pausePorts, err error) {
	c := findContainer(a.cfg.Pod, s.Container)
	switch ports, known := a.pauses[c.Name]; {
	case a.cfg.Replace == nil || c.IsBare():
		return pausePorts{}, errNoRuntime
	case !a.disconnected.IsZero() && time.Since(a.disconnected) >= managerGrace:
		return pausePorts{}, errNoManager
	case known:
		return ports, nil
	}
	if name, undeclared := a.listeners[port.Number]; undeclared && name == "" {
		return ports, errNoListener
	}
	// A rollout can add an exec probe to a container that is already replaced.
	if err := probes.CheckReplace(c); err != nil {
		return ports, err
	}
	if err := a.pod.Probes.CheckPause(); err != nil {
		return ports, fmt.Errorf("its probes cannot be recognized: %w", err)
	}
	if ports.listening, ports.answered, err = a.pod.Probes.ReplacedPorts(c); err != nil {
		return ports, fmt.Errorf("its ports are unknown: %w", err)
	}
	// If a new replica resumed in mid-start, it would face its liveness probe too early.
	if !s.Waiting && len(c.Spec.GetProbes()) > 0 && len(ports.listening) == 0 {
		return ports, errStarting
	}
	return ports, nil
}

// pauseReplaced pauses the containers that planPauses chose and resumes the others. A
// container is still needed if one of its ports is in failed, which then fails its
// intercept too.
func (a *agentActor) pauseReplaced(ctx *actor.Ctx[Msg], p plan, failed map[forward.Port]error) {
	for port, s := range p.Ports {
		if !s.Replace {
			continue
		}
		for _, number := range a.pauses[s.Container].answered {
			if err := failed[forward.Port{Number: number, Protocol: steal.TCP}]; err != nil && failed[port] == nil {
				failed[port] = fmt.Errorf("answer probes on port %d: %w", number, err)
			}
		}
		if failed[port] != nil {
			delete(a.pauses, s.Container)
		}
	}
	containers := slices.Sorted(maps.Keys(a.pauses))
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
	if a.replaced.pending, a.replaced.err = false, m.err; m.err == nil {
		for _, ports := range a.pauses {
			a.resetPausedConns(ports.listening)
		}
	}
	a.reconcile(ctx)
}

// resetPausedConns resets the connections to a paused container. A sidecar would otherwise
// send probes over them.
func (a *agentActor) resetPausedConns(ports []uint16) {
	for _, port := range ports {
		conns, err := a.pod.Backend.ExistingConns(port)
		for _, c := range conns {
			if !c.Queued {
				err = errors.Join(err, c.Reset())
			}
		}
		if err != nil {
			a.cfg.Logger.Warn("failed to close connections to paused container", "port", port, "err", err)
		}
	}
}

// onDisconnected starts managerGrace, unless it has already begun.
func (a *agentActor) onDisconnected(ctx *actor.Ctx[Msg]) {
	if a.disconnected.IsZero() {
		a.disconnected = time.Now()
		ctx.After(managerGrace, recheck{})
	}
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
