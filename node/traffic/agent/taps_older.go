//go:build linux

package agent

import (
	"maps"
	"net/netip"
	"os"
	"slices"
	"strings"
	"time"

	"trivet/internal/stringsx"
	"trivet/internal/sys/sockdiag"
	"trivet/node/traffic/forward"
	"trivet/node/traffic/steal"
	"trivet/node/traffic/tap"
)

// olderConns is what the driver knows of the connections that were open when a capture began.
type olderConns struct {
	// listed has those of the application.
	listed []steal.ExistingConn
	// idleAt is when those that have carried no data count as idle.
	idleAt time.Time
	// asker is nil unless a tap has --reconnect. added has the callers that it has got.
	asker *asker
	added map[netip.AddrPort]bool
}

func (d *driver) listOlder(port forward.Port) olderConns {
	conns, err := listDirect(d.pod, port)
	if err != nil {
		d.cfg.Logger.Warn("failed to list existing connections", "port", port, "err", err)
	}
	conns = slices.DeleteFunc(conns, func(c steal.ExistingConn) bool { return c.Queued || !isIntercepted(d.cfg.Pod, d.pod.Backend, c.To) })
	return olderConns{listed: conns, idleAt: time.Now().Add(pollInterval)}
}

// listTaps returns the usable catches and wiretaps of a port.
func (d *driver) listTaps(port forward.Port) []*routeState {
	return slices.DeleteFunc(d.tapRoutes(), func(r *routeState) bool { return r.Port != port })
}

// tendCaptures names the connections that the taps cannot read, and has their callers asked to
// reconnect for as long as some tap wants that.
func (d *driver) tendCaptures() {
	for port, c := range d.captures {
		owners, asks := listOwners(d.listTaps(port))
		before := c.asker
		c.asker = d.setAsker(before, port, asks)
		if c.asker != nil && before == nil {
			c.added = map[netip.AddrPort]bool{}
			for _, conn := range c.listed {
				c.asker.add(conn.From, conn.Dup)
				c.added[conn.From] = true
			}
		}
		if c.asker != nil {
			d.addUnlisted(c)
		}
		n := namer{pod: d.pod, podName: d.cfg.Pod.Name, asker: c.asker}
		for _, o := range owners {
			parts, count := c.describeMissed(o.Rule)
			n.warnMissed(o, strings.Join(parts, " and "), count)
		}
		d.nameIdle(port, c, n)
	}
}

// nameIdle tells each tap once about the listed connections whose callers have been silent.
func (d *driver) nameIdle(port forward.Port, c *capture, n namer) {
	taps := slices.DeleteFunc(d.listTaps(port), func(r *routeState) bool { return r.knowsIdle })
	if len(c.listed) == 0 || len(taps) == 0 {
		return
	}
	if left := time.Until(c.idleAt); left > 0 {
		d.retryAfter(left)
		return
	}
	isOlder := map[uint64]bool{}
	for _, conn := range c.listed {
		isOlder[conn.Cookie] = true
	}
	var callers []netip.Addr
	for _, conn := range d.listOlder(port).listed { // some may have ended
		if isOlder[conn.Cookie] && !c.reader.HasHeard(conn.From.Addr()) {
			callers = append(callers, conn.From.Addr())
		}
	}
	for _, r := range taps {
		r.knowsIdle = true
		n.noteIdle(owner{r.Rule, r.reconnect}, callers)
	}
}

// addUnlisted gives the asker the other HTTP/2 connections that the capture cannot read. This process
// has their sockets if it routes the port, and the application if packets were dropped.
func (d *driver) addUnlisted(c *capture) {
	isSettled := func(u tap.UnreadConn) bool { return !u.IsHTTP2 || c.added[u.Caller] }
	unlisted := slices.DeleteFunc(slices.Clone(c.reader.ListUnread()), isSettled)
	if len(unlisted) == 0 {
		return
	}
	ns, err := d.cfg.Pod.Net.Open()
	if err != nil {
		return // the pod is gone
	}
	defer ns.Close()
	var sockets []sockdiag.Socket
	for _, u := range unlisted {
		c.added[u.Caller] = true
		if s, err := sockdiag.Lookup(ns, u.Server, u.Caller); err == nil { // otherwise it has just been closed
			sockets = append(sockets, s)
		}
	}
	owners := sockdiag.FindOwners(ns, sockets)
	maps.Copy(owners, sockdiag.FindOwnersAmong([]int{os.Getpid()}, sockets))
	for _, s := range sockets {
		c.asker.add(s.Remote, func() (int, error) { return owners.Dup(s) })
	}
}

// listDismissed returns the callers of the HTTP/1 connections that a catch with --reconnect cannot read.
func (d *driver) listDismissed(port forward.Port) map[netip.AddrPort]bool {
	c := d.captures[port]
	_, asks := listOwners(slices.DeleteFunc(d.listTaps(port), func(r *routeState) bool { return r.Catch == nil }))
	if c == nil || !asks || !canAsk(d.pod) {
		return nil
	}
	callers := map[netip.AddrPort]bool{}
	for _, u := range c.reader.ListUnread() {
		if !u.IsHTTP2 {
			callers[u.Caller] = true
		}
	}
	return callers
}

// describeMissed describes and counts the connections that a tap could read if they were new.
func (c *capture) describeMissed(r forward.Rule) (parts []string, count int) {
	var http2, unpaired []netip.Addr
	for _, u := range c.reader.ListUnread() {
		if u.IsHTTP2 {
			http2 = append(http2, u.Caller.Addr())
		} else if r.Catch != nil {
			unpaired = append(unpaired, u.Caller.Addr())
		}
	}
	if len(http2) > 0 {
		parts = append(parts, describeCallers(http2, "older HTTP/2 connection"))
	}
	if len(unpaired) > 0 {
		parts = append(parts, describeCallers(unpaired, "older connection")+" whose requests may overlap")
	}
	return parts, len(http2) + len(unpaired)
}

// describeUnread describes the connections whose requests a tap misses, or returns "".
func (d *driver) describeUnread(r *routeState) string {
	c := d.captures[r.Port]
	if c == nil {
		return ""
	}
	parts, _ := c.describeMissed(r.Rule)
	if unknown := c.reader.Status().Unknown; unknown > 0 {
		parts = append(parts, stringsx.Count(unknown, "older connection")+" without readable requests")
	}
	return strings.Join(parts, " and ")
}
