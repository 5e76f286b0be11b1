//go:build linux

package requests

import (
	"maps"
	"net/netip"
	"slices"
	"time"

	"trivet/rowset/requestcount"
)

const (
	// minWait is the silence after which a request is listed as waiting.
	minWait = time.Second
	// maxGroups limits the groups of waiting requests in one cgroup, and maxAllGroups those in all.
	// Further requests are grouped only by cgroup, side and protocol.
	maxGroups, maxAllGroups = 128, 2048
)

// Waiting returns the requests that have waited for a response for at least a second, and for which
// keep returns true. Requests form one result if they have the same process, name and peer, and waits within
// a factor of two. Its Latency is the wait of the oldest request, and its Weight is the number of requests.
// The port of a server's peer is 0.
func (t *Tracker) Waiting(now time.Duration, keep func(*Request) bool) []*Request {
	groups, counts := make(map[Request]*Request), make(map[uint64]int)
	visit := func(x *exchange) {
		if (x.auxiliary && x.Operation == "") || !keep(&x.Request) {
			return
		}
		key := waitingKey(x, now)
		if groups[key] == nil && (counts[x.Cgroup] >= maxGroups || len(groups) >= maxAllGroups) {
			key = Request{Cgroup: x.Cgroup, Side: x.Side, Protocol: x.Protocol}
		}
		g := groups[key]
		if g == nil {
			g = new(key)
			g.PID, g.Command = x.PID, x.Command
			groups[key] = g
			counts[x.Cgroup]++
		}
		g.Latency, g.Weight = max(g.Latency, now-x.arrival()), g.Weight+x.Weight
	}
	t.visitWaiting(now-minWait, visit)
	return slices.Collect(maps.Values(groups))
}

// waitingKey returns what x has in common with the other requests of its group in [Tracker.Waiting].
func waitingKey(x *exchange, now time.Duration) Request {
	key := Request{
		PID: x.PID, Cgroup: x.Cgroup, Command: x.Command, Side: x.Side, Protocol: x.Protocol, TLS: x.TLS,
		Operation: x.Operation, Route: x.Route, Statement: x.Statement, Peer: x.Peer, PeerHost: x.PeerHost,
		Latency: requestcount.Ceiling(now-x.arrival()) / 2,
	}
	if x.Side == Server {
		key.Peer = netip.AddrPortFrom(x.Peer.Addr(), 0)
	}
	return key
}

// visitWaiting visits the requests and lookups that have been waiting at least from the time since.
func (t *Tracker) visitWaiting(since time.Duration, visit func(*exchange)) {
	for e := t.conns.Front(); e != nil; e = e.Next() {
		e.Value.(*conn).waiting(since, visit)
	}
	for _, lookups := range t.lookups {
		for _, l := range lookups {
			if l.Time <= since {
				visit(&l.exchange)
			}
		}
	}
}

// waiting is like the method of a decoder.
func (c *conn) waiting(since time.Duration, visit func(*exchange)) {
	switch {
	case c.connect != nil:
		if c.connect.Time <= since {
			visit(c.connect)
		}
	case c.decoder != nil:
		c.decoder.waiting(since, visit)
	default:
		if x := c.findAwaited(since); x != nil {
			visit(x)
		}
	}
}
