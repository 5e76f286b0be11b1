//go:build linux

package agent

import (
	"errors"
	"fmt"
	"maps"
	"slices"

	"trivet/internal/sys/sockdiag"
	"trivet/node/traffic/forward"
	"trivet/node/traffic/probes"
	"trivet/node/traffic/steal"
	"trivet/node/workload"
)

// pauseState tracks the containers that intercepts replace.
type pauseState struct {
	// chosen holds the containers that should be paused, by name.
	chosen map[string]pausePorts
	// requested is the sorted argument of the latest call to Config.Replace.
	requested []string
	// result is nil unless that call is pending. err is its result.
	result <-chan error
	err    error
	// retry repeats the call even if requested is unchanged.
	retry bool
}

// pausePorts holds the results of probes.Guard.ReplacedPorts.
type pausePorts struct{ listening, answered []uint16 }

// Reasons for which a replaced container keeps running.
var (
	errNoRuntime  = errors.New("it is not run by containerd")
	errNoManager  = errors.New("the node has lost the manager")
	errNoListener = errors.New("it neither declares the port nor listens on it")
	errStarting   = errors.New("it is still starting")
)

// isContainerUnknown reports whether the container of r is only a guess. An upstream client
// always names it.
func (d *driver) isContainerUnknown(r *routeState) bool {
	_, declared := findTCPPort(d.cfg.Pod, r.Port.Number)
	return !r.named && r.Transport == forward.Carrier && r.Port.Protocol == steal.TCP && !declared && len(d.cfg.Pod.Containers) > 1
}

// checkReplace refuses a new intercept whose container can never be paused.
func (d *driver) checkReplace(r *routeState) error {
	if !r.Replace || !r.waiting {
		return nil
	}
	name := r.target().Container
	if err := probes.CheckReplace(findContainer(d.cfg.Pod, name)); err != nil {
		hint := "intercept it without --replace"
		if !r.hasPort() {
			hint = "scale the workload to zero, and use 'trivet run' without --replace and --all"
		}
		return refusal{fmt.Sprintf("cannot replace container %q: %v", name, err), hint}
	}
	return nil
}

// choosePauses chooses the containers to pause.
func (d *driver) choosePauses(p plan) {
	chosen := map[string]pausePorts{}
	for _, r := range d.usableRoutes() {
		if !r.Replace || r.mode == away {
			continue
		}
		var ports pausePorts
		ports, r.notPaused = d.preparePause(r, p)
		switch {
		case r.notPaused == nil:
			chosen[r.target().Container] = ports
		case errors.Is(r.notPaused, errStarting), errors.Is(r.notPaused, errNoListener):
			d.retryAfter(retryInterval)
		case !r.hasPort() && !errors.Is(r.notPaused, errNoManager):
			// The pause is all that the intercept asks for.
			r.err = fmt.Errorf("cannot replace container %q, because %w", r.Container, r.notPaused)
		}
	}
	d.pause.chosen = chosen
}

// preparePause returns the ports of the container that r replaces, or the reason why it
// must keep running.
func (d *driver) preparePause(r *routeState, p plan) (ports pausePorts, err error) {
	c := findContainer(d.cfg.Pod, r.target().Container)
	switch ports, paused := d.pause.chosen[c.Name]; {
	case d.cfg.Replace == nil || c.IsBare():
		return pausePorts{}, errNoRuntime
	case p.cutOff:
		return pausePorts{}, errNoManager
	case paused:
		return ports, nil
	case r.listener == "" && d.isContainerUnknown(r):
		return pausePorts{}, errNoListener
	}
	// A rollout can add an exec probe to a container that is already replaced.
	if err := probes.CheckReplace(c); err != nil {
		return ports, err
	}
	if err := d.pod.Probes.CheckPause(); err != nil {
		return ports, fmt.Errorf("its probes cannot be recognized: %w", err)
	}
	ports, err = d.findReplacedPorts(c)
	if err != nil {
		return ports, fmt.Errorf("its ports are unknown: %w", err)
	}
	// If a new replica resumed in mid-start, it would face its liveness probe too early.
	if !r.waiting && len(c.Spec.GetProbes()) > 0 && len(ports.listening) == 0 {
		return ports, errStarting
	}
	return ports, nil
}

// answeredPorts returns the ports whose probes the node answers for a paused container.
func (d *driver) answeredPorts() map[forward.Port]bool {
	answered := map[forward.Port]bool{}
	for _, ports := range d.pause.chosen {
		for _, number := range ports.answered {
			answered[tcpPort(number)] = true
		}
	}
	for _, r := range d.portRoutes() {
		if _, paused := d.pause.chosen[r.target().Container]; paused && r.mode == serve && !r.SharesPort() {
			answered[r.Port] = true
		}
	}
	return answered
}

// findFailure returns the error of a port that r needs, if one is in failed.
func (d *driver) findFailure(r *routeState, failed map[forward.Port]error) error {
	if r.Wiretap {
		return nil // it needs no armed port
	}
	if err := failed[r.Port]; err != nil || !r.Replace {
		return err
	}
	for _, number := range d.pause.chosen[r.target().Container].answered {
		if err := failed[tcpPort(number)]; err != nil {
			return fmt.Errorf("answer probes on port %d: %w", number, err)
		}
	}
	return nil
}

// requestPauses pauses the chosen containers and resumes all other containers.
func (d *driver) requestPauses() {
	for _, r := range d.routes {
		// The container is still needed for the traffic that could not be stolen.
		if r.Replace && r.err != nil {
			delete(d.pause.chosen, r.target().Container)
		}
	}
	names := slices.Sorted(maps.Keys(d.pause.chosen))
	// Replace retries by itself, but reports only its first attempt. So a failure needs another call.
	if d.pause.retry || !slices.Equal(names, d.pause.requested) {
		d.pause = pauseState{chosen: d.pause.chosen, requested: names, result: d.cfg.Replace(d.cfg.Pod.UID, names)}
	}
	d.failRoutes(func(r *routeState) error {
		if r.Replace {
			return d.pause.err
		}
		return nil
	})
}

// onPaused records the result of Config.Replace and resets the connections of the paused
// containers. A sidecar would otherwise send probes over them, and a broker would hand them work.
func (d *driver) onPaused(err error) {
	d.pause.result, d.pause.err = nil, err
	if err != nil {
		return
	}
	for name, ports := range d.pause.chosen {
		if err := resetOutbound(d.cfg.Pod, findContainer(d.cfg.Pod, name), ports.listening); err != nil {
			d.warnConnected(name, err)
		}
		for _, port := range ports.listening {
			if err := d.resetAccepted(port); err != nil {
				d.cfg.Logger.Warn("failed to close connections to paused container", "port", port, "err", err)
			}
		}
	}
}

// warnConnected tells the owner of a paused container that it has kept outbound connections.
func (d *driver) warnConnected(container string, cause error) {
	for _, r := range d.usableRoutes() {
		if r.Replace && r.target().Container == container {
			d.pod.Warn(r.Target, forward.Warning{
				Message: fmt.Sprintf("container %q is paused but keeps its outbound connections, so it may hold on to jobs and locks: %v",
					container, cause),
			})
		}
	}
}

// resetOutbound resets the TCP connections that c has opened. The connections of other containers and
// of the node belong to other processes.
func resetOutbound(pod *workload.Pod, c workload.Container, listening []uint16) error {
	if c.PID() == 0 || !pod.Net.Known() {
		return nil
	}
	ns, err := pod.Net.Open()
	if err != nil {
		return err
	}
	defer ns.Close()
	owned, err := probes.Sockets(c)
	if err != nil {
		return err
	}
	conns, err := sockdiag.Connected(ns)
	for _, s := range conns {
		if owned[s.Inode] && !slices.Contains(listening, s.Local.Port()) {
			err = errors.Join(err, sockdiag.Destroy(ns, s))
		}
	}
	return err
}

func (d *driver) resetAccepted(port uint16) error {
	conns, err := d.pod.Backend.ExistingConns(port)
	for _, c := range conns {
		if !c.Queued {
			err = errors.Join(err, c.Reset())
		}
	}
	return err
}

func tcpPort(number uint16) forward.Port { return forward.Port{Number: number, Protocol: steal.TCP} }
