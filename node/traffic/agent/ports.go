//go:build linux

package agent

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"trivet/node/traffic/forward"
	"trivet/node/traffic/steal"
	"trivet/node/workload"
)

// A portMode says what the backend does with the new connections of a port.
type portMode uint8

const (
	// disarmed ports are left alone.
	disarmed portMode = iota
	// bypassed ports are left to the application, but their connections are counted.
	bypassed
	// shed ports are like bypassed ports, but only because the pod is overloaded.
	shed
	// shared ports are stolen at the addresses where the application listens. Elsewhere they refuse.
	shared
	// armed ports are stolen.
	armed
)

// portState is the driver's record of a port that is not disarmed.
type portState struct {
	mode portMode
	// keys are those of the port that the backend has.
	keys []steal.Key
	// unheard is set if the mode is shared, and the application does not listen. The keys are then bypassed.
	unheard bool
	// fullSince is set while the mode is shared, and the application's backlog is full.
	fullSince time.Time
	// passed is the backend's counter at the last reading.
	passed uint32
}

func (m portMode) steals() bool { return m >= shared }

func (s *portState) isArmed() bool { return s != nil && s.mode.steals() }

// isUnheard reports whether the port refuses all callers, as the application does not listen.
func (s *portState) isUnheard() bool { return s != nil && s.unheard }

// has reports whether the port has the given mode, and exactly these keys are armed.
func (s *portState) has(mode portMode, keys []steal.Key) bool {
	if s.unheard {
		return s.mode == mode && len(keys) == 0
	}
	return s.mode == mode && slices.Equal(s.keys, keys)
}

func (s *portState) isShed() bool { return s != nil && s.mode == shed }

// wantedPorts returns the mode of each port that must not be disarmed.
func (d *driver) wantedPorts(kept []forward.Port) map[forward.Port]portMode {
	wanted := map[forward.Port]portMode{}
	for _, r := range d.portRoutes() {
		// A shared port stays armed without its owner, because a connection made in the
		// meantime would bypass all filters for as long as it lasts.
		switch {
		case r.SharesPort():
			wanted[r.Port] = max(wanted[r.Port], shared)
		case r.mode == serve:
			wanted[r.Port] = armed
		default:
			wanted[r.Port] = max(wanted[r.Port], bypassed)
		}
	}
	for _, port := range kept {
		wanted[port] = shared
	}
	if d.overloaded {
		d.shedPorts(wanted)
	}
	// A paused container cannot answer its probes, so these ports are armed even in an overload.
	for port := range d.answeredPorts() {
		wanted[port] = armed
	}
	return wanted
}

// keptPorts returns the ports that stay on the routing path although no route uses them, because the
// pod asks for it. A new filter then applies to the next request of each of their callers.
func (d *driver) keptPorts(p plan) (kept []forward.Port) {
	if p.leaving || len(d.cfg.Pod.RoutedPorts) == 0 || d.pod.CheckSource() != nil {
		return nil
	}
	for _, number := range d.cfg.Pod.RoutedPorts {
		port := tcpPort(number)
		if !slices.ContainsFunc(d.portRoutes(), func(r *routeState) bool { return r.Port == port }) {
			kept = append(kept, port)
		}
	}
	return kept
}

// checkSource refuses a route whose port's other callers would lose their addresses.
func (d *driver) checkSource(r *routeState) error {
	if r.Filter == nil || r.Wiretap || !r.hasPort() {
		return nil
	}
	if err := d.pod.CheckSource(); err != nil {
		return refusal{
			message: "the application would not see the addresses of its other callers: " + err.Error(),
			hint:    "ask an operator to run `trivet doctor`",
		}
	}
	return nil
}

// shedPorts leaves the armed ports to the application, unless that has been replaced.
func (d *driver) shedPorts(wanted map[forward.Port]portMode) {
	replaced := map[forward.Port]bool{}
	for _, r := range d.portRoutes() {
		replaced[r.Port] = replaced[r.Port] || r.Replace
	}
	for port, mode := range wanted {
		if mode.steals() && !replaced[port] {
			wanted[port] = shed
		}
	}
}

// takeOwnership deals with the time before the first plan.
func (d *driver) takeOwnership(wanted map[forward.Port]portMode) {
	switch d.ownership {
	case inherited:
		d.disarmInherited(wanted)
	case unowned:
		for _, r := range d.portRoutes() {
			r.late = !r.waiting
		}
	}
	d.ownership = owned
}

// reportLate tells the owner of r how many connections this pod received before its port was armed. Connections
// that have ended since cannot be counted.
func (d *driver) reportLate(r *routeState) {
	var open int
	if r.Port.Protocol == steal.TCP {
		// A new pod is usually armed before its application has started.
		if d.cfg.Pod.Kubernetes && d.findListener(r.Port.Number) == "" {
			return
		}
		open, _ = d.countExisting(r.Rule) // 0 is reported as unknown
	}
	d.pod.RecordBypassed(r.Target, forward.BypassAgentStarting, uint64(open))
}

// disarmInherited disarms the ports of the previous process that must not stay armed.
func (d *driver) disarmInherited(wanted map[forward.Port]portMode) {
	keep := map[steal.Key]bool{}
	for port, mode := range wanted {
		for _, k := range d.findKeys(port, mode) {
			keep[k] = mode.steals()
		}
	}
	keys, err := d.pod.Backend.ArmedKeys()
	d.seamless = len(keys) > 0
	for _, k := range keys {
		if !keep[k] {
			err = errors.Join(err, d.pod.Backend.Disarm(k))
		}
	}
	if err != nil {
		d.cfg.Logger.Error("failed to disarm inherited ports", "err", err)
	}
}

// setPorts gives each port its wanted mode, and returns the errors of the ports that could not
// be armed. If watchErr is set, probes are unprotected and no further port is armed.
func (d *driver) setPorts(wanted map[forward.Port]portMode, watchErr error) map[forward.Port]error {
	failed := map[forward.Port]error{}
	for port, mode := range wanted {
		if d.ports[port] == nil {
			d.ports[port] = new(portState)
		}
		if !mode.steals() {
			continue
		}
		if err := d.armPort(port, mode, watchErr); err != nil {
			d.cfg.Logger.Error("failed to arm port", "port", port, "err", err)
			failed[port], wanted[port] = err, disarmed // which undoes a partial arm
		}
	}
	for port := range d.ports {
		if mode := wanted[port]; !mode.steals() {
			d.releasePort(port, mode)
		}
	}
	d.watchListeners()
	d.limitCallers()
	return failed
}

func (d *driver) armPort(port forward.Port, mode portMode, watchErr error) error {
	state, keys := d.ports[port], d.findKeys(port, mode)
	switch {
	case state.has(mode, keys):
		return nil
	case watchErr != nil && !state.isArmed():
		return watchErr
	case port.Protocol == steal.UDP && !d.receiving && d.pod.Backend.Datagrams() != nil:
		d.receiving = true
		d.start(d.cfg.Forwarder.ReceiveLoop(d.pod, d.cfg.Pod))
	}
	unheard, set := len(keys) == 0, func(k steal.Key) error { return arm(d.cfg.Pod, d.pod.Backend, k) }
	if unheard {
		// The counters tell how many callers were quicker than the driver, once the application listens.
		keys, set = keysOf(d.cfg.Pod, d.pod.Backend, port), d.pod.Backend.Bypass
	}
	if err := d.setKeys(port, keys, set); err != nil {
		return err
	}
	if !state.isArmed() {
		d.cfg.Metrics.armed.Inc()
		d.cfg.Logger.Info("port armed", "port", port)
	}
	state.mode, state.unheard = mode, unheard
	// An application that has begun to listen may have connections already.
	if m := d.movers[port]; m != nil {
		signal(m.rescan)
	}
	return nil
}

// releasePort bypasses or disarms a port.
func (d *driver) releasePort(port forward.Port, mode portMode) {
	state := d.ports[port]
	if mode != disarmed && state.mode == mode {
		return
	}
	// A port that was never armed steals nothing either way.
	if err := d.setKeys(port, d.findKeys(port, mode), d.pod.Backend.Bypass); err != nil && state.mode != disarmed {
		// The forwarder still passes the port's connections to the application.
		d.cfg.Logger.Error("failed to disarm port; retrying", "port", port, "err", err)
		d.retryAfter(retryInterval)
		return
	}
	if state.isArmed() {
		d.cfg.Metrics.armed.Dec()
		d.cfg.Logger.Info("port disarmed", "port", port)
	}
	state.mode, state.unheard = mode, false
	if mode == disarmed {
		delete(d.ports, port)
	}
}

// setKeys calls set for each of keys, and then disarms the other keys of a port.
func (d *driver) setKeys(port forward.Port, keys []steal.Key, set func(steal.Key) error) (err error) {
	state := d.ports[port]
	stale := slices.DeleteFunc(slices.Clone(state.keys), func(k steal.Key) bool { return slices.Contains(keys, k) })
	for _, k := range keys {
		err = errors.Join(err, set(k))
	}
	d.recordPortPassed(port) // under the mode that they met
	for _, k := range stale {
		err = errors.Join(err, d.pod.Backend.Disarm(k))
	}
	state.keys = keys
	if err != nil {
		state.keys = slices.Concat(keys, stale)
	}
	state.passed, _ = d.countPassed(port) // the count is only a baseline
	return err
}

// recordPassed schedules reports of the connections that the backend has left to the
// application since the last call.
func (d *driver) recordPassed() {
	for port := range d.ports {
		d.recordPortPassed(port)
	}
}

func (d *driver) recordPortPassed(port forward.Port) {
	state := d.ports[port]
	passed, err := d.countPassed(port)
	// After an error, the next reading catches up.
	if err == nil && passed != state.passed {
		d.reportPassed(port, uint64(passed-state.passed))
		state.passed = passed
	}
}

// reportPassed tells the owners of a port about count connections.
func (d *driver) reportPassed(port forward.Port, count uint64) {
	cause := forward.BypassNodeStalled
	switch d.ports[port].mode {
	case bypassed:
		cause = forward.BypassOwnerAway
	case shed:
		cause = forward.BypassOverloaded
	}
	if d.ports[port].unheard {
		if len(d.findKeys(port, shared)) == 0 {
			return // they were refused
		}
		cause = forward.BypassAgentStarting
	}
	if m := d.movers[port]; m != nil {
		signal(m.rescan)
	}
	for _, r := range d.routes {
		if r.err == nil && r.Port == port && !r.Wiretap {
			d.pod.RecordBypassed(r.Target, cause, count)
		}
	}
}

// countPassed sums steal.Backend.Passed over the keys of port.
func (d *driver) countPassed(port forward.Port) (total uint32, err error) {
	for _, k := range d.ports[port].keys {
		n, err := d.pod.Backend.Passed(k)
		if err != nil {
			return 0, err
		}
		total += n
	}
	return total, nil
}

// keysOf returns the steal keys for port: wildcards if the pod has its own network
// namespace, the program's addresses on the host network, and the pod's IP behind a proxy.
func keysOf(pod *workload.Pod, b steal.Backend, port forward.Port) []steal.Key {
	if declared, _ := findTCPPort(pod, port.Number); declared.Host.IsValid() && b.Name() != steal.NameProxy {
		var keys []steal.Key
		for _, addr := range declared.HostAddrs() {
			keys = append(keys, steal.Key{Addr: addr, Port: port.Number, Protocol: port.Protocol})
		}
		return keys
	}
	if pod.Net.Host || b.Name() == steal.NameProxy {
		return []steal.Key{{Addr: pod.IP, Port: port.Number, Protocol: port.Protocol}}
	}
	keys := steal.AnyAddress(port.Number)
	for i := range keys {
		keys[i].Protocol = port.Protocol
	}
	return keys[:]
}

func arm(pod *workload.Pod, b steal.Backend, k steal.Key) error {
	declared, _ := findTCPPort(pod, k.Port)
	if b.Name() == steal.NameProxy && k.Protocol == steal.TCP && !declared.Listen.IsValid() {
		return fmt.Errorf("port %v has no listen address, which the proxy backend requires", tcpPort(k.Port))
	}
	err := b.Arm(k)
	if errors.Is(err, steal.ErrNoIPv6) && pod.IP.Is4() {
		return nil // the pod is not reachable over IPv6
	}
	return err
}
