//go:build linux

package agent

import (
	"net/netip"
	"strings"

	"trivet/node/traffic/forward"
	"trivet/node/traffic/takeover"
)

// listCallersLocked returns the caller of each connection that satisfies f.
func (m *mover) listCallersLocked(f func(*oldConn) bool) (callers []netip.Addr) {
	for _, c := range m.conns {
		if f(c) {
			callers = append(callers, c.From.Addr())
		}
	}
	return callers
}

// publishLocked updates the description for "trivet status". It must fit in a pod's report.
func (m *mover) publishLocked() {
	var parts []string
	if immovable := m.listCallersLocked((*oldConn).isImmovable); len(immovable) > 0 {
		parts = append(parts, describeCallers(immovable, "older connection")+" (streaming or not movable)")
	}
	if waiting := m.listCallersLocked(func(c *oldConn) bool { return !c.isImmovable() }); len(waiting) > 0 {
		parts = append(parts, describeCallers(waiting, "older connection")+" (until taken over)")
	}
	if text := strings.Join(parts, " and "); *m.bypassing.Swap(&text) != text {
		signal(m.changed)
	}
}

func (m *mover) newNamerLocked() namer {
	return namer{pod: m.pod, podName: m.cfg.Pod.Name, asker: m.asker}
}

// nameOlder tells each owner about the connections that are HTTP/2 or may be, and about all if none can move.
func (m *mover) nameOlder() {
	m.mu.Lock()
	defer m.mu.Unlock()
	heard := map[netip.Addr]bool{}
	for _, addr := range m.listCallersLocked(func(c *oldConn) bool { return c.kind != takeover.Silent || c.requests > 0 }) {
		heard[addr] = true
	}
	idle := m.listCallersLocked(func(c *oldConn) bool { return c.watched && !heard[c.From.Addr()] })
	http2 := m.listCallersLocked(func(c *oldConn) bool { return c.kind == takeover.HTTP2 })
	n := m.newNamerLocked()
	for _, o := range m.owners {
		n.warnMissed(o, describeCallers(http2, "older HTTP/2 connection"), len(http2))
		if !m.hasNamedIdle {
			n.noteIdle(o, idle)
		}
	}
	m.hasNamedIdle = true
	if m.watcherErr != nil {
		m.warnFailedLocked(m.watcherErr)
	}
}

// warnFailedLocked tells each owner about the connections that cannot be watched or moved for the same reason as err.
func (m *mover) warnFailedLocked(err error) {
	failed := m.listCallersLocked(func(c *oldConn) bool { return c.err != nil && c.err.Error() == err.Error() })
	for _, o := range m.owners {
		m.newNamerLocked().warnStaying(o, failed, "requests there cannot be checked, and go to the pod",
			"new connections are not affected; the cause: "+err.Error())
	}
}

// warn tells each owner about the connections that have not moved in some time, and will not.
func (m *mover) warn() {
	m.mu.Lock()
	defer m.mu.Unlock()
	causes, hasOtherProtocol := map[string]error{}, false
	for _, c := range m.conns {
		hasOtherProtocol = hasOtherProtocol || c.isOtherProtocol()
		if c.err != nil {
			causes[c.err.Error()] = c.err
		}
	}
	for _, err := range causes {
		m.warnFailedLocked(err)
	}
	for _, o := range m.owners {
		if hasOtherProtocol && o.ReadsRequests() {
			m.pod.RecordUnreadable(o.Rule, forward.NotHTTP)
		}
		streams := m.listCallersLocked(func(c *oldConn) bool {
			isUnreadable := c.isOtherProtocol() && o.ReadsRequests()
			return c.isImmovable() && c.err == nil && c.kind != takeover.HTTP2 && !isUnreadable
		})
		m.newNamerLocked().warnStaying(o, streams, "these are streams or not HTTP", "if you need one of them, make its caller reconnect")
	}
}
