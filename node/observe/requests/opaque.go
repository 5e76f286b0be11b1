//go:build linux

package requests

import (
	"net/netip"
	"time"
)

const (
	// A stream is no longer captured if no request has begun after this many changes of direction, or
	// this many events. The event limit allows for the rest of a large download.
	maxOpaqueTurns, maxOpaqueEvents = 64, 1 << 16

	// unreadInterval is how long the bytes of undecodable traffic add up to one row.
	unreadInterval = 3 * time.Second
	// maxUnread limits the rows of undecodable traffic. Further peers share a row without an address.
	maxUnread = 4096

	// firstEphemeralPort is the start of Linux's default ip_local_port_range.
	firstEphemeralPort = 32768
)

// opaque is the state of a stream that has no decoder.
type opaque struct {
	probe         probe
	lastSent      bool
	turns, events int
	encrypted     bool
	handshake     *handshake // nil unless one is being followed
	turn          turn
	// timed holds the turns that have not been reported.
	timed []turnGroup

	// sent and received are the bytes that have not been reported. The first moved at since.
	sent, received uint64
	since          time.Duration
}

func (o *opaque) count(sent bool, n uint64, now time.Duration) {
	if o.sent+o.received == 0 {
		o.since = now
	}
	if sent {
		o.sent += n
	} else {
		o.received += n
	}
}

// detect starts a decoder if in begins with a request, and otherwise counts its bytes.
func (c *conn) detect(e *Event, in *input) bool {
	o := &c.opaque
	if e.Sent != o.lastSent {
		o.probe.n = 0
		o.lastSent = e.Sent
		o.turns++
	}
	o.events++

	side := Server // if this is a request
	if e.Sent {
		side = Client
	}
	if c.side != side && c.advice != CaptureNothing && !o.encrypted && startsHTTP1Response(in.data) {
		c.joinAtResponse(e, side)
		return true
	}
	var open func(*conn) decoder
	match := func(data []byte) (ok bool) {
		open, ok = c.matchProtocol(data, side)
		return ok
	}
	switch {
	case c.advice == CaptureNothing || o.encrypted || !o.probe.find(in, match):
	case c.advice == CaptureNothing:
		// The match is a protocol that has no decoder.
	case open != nil:
		c.side, *o = side, opaque{}
		c.decoder = open(c)
		return true
	default:
		c.beginTLS(e, in)
	}
	if o.handshake != nil {
		c.followHandshake(c.isRequest(e.Sent), in)
	}

	o.count(e.Sent, uint64(e.Size), e.Time)
	c.followTurn(e)
	if (o.encrypted && o.handshake == nil) || o.turns > maxOpaqueTurns || o.events > maxOpaqueEvents {
		c.advice = CaptureNothing
	}
	return false
}

// joinAtResponse starts the HTTP/1 decoder at a response whose request was not seen. peer is the side of
// the other end.
func (c *conn) joinAtResponse(e *Event, peer Side) {
	c.side = Client + Server - peer
	c.opaque = opaque{}
	p := newHTTP1(c).(*pipeline)
	c.decoder = p
	// Nothing is lost if the request moved before the programs knew the socket: it is older
	// than the recording, or has its row. Inside TLS, they also miss a read that began earlier.
	if older := !e.TLS && e.Reverse == midstream; !older {
		p.countLost()
	}
	p.loseRequests()
}

// matchProtocol reports whether data begins with a TLS record, or with a request that would make this end
// the given side. open is nil for TLS and for a protocol without a decoder, which also ends the capture.
func (c *conn) matchProtocol(data []byte, side Side) (open func(*conn) decoder, ok bool) {
	if startsTLS(data) {
		return nil, true
	}
	if c.side != UnknownSide && c.side != side {
		return nil, false
	}
	if startsCompressedMySQL(data) {
		c.advice = CaptureNothing
		return nil, true
	}
	for _, p := range protocols {
		if p.match(data) {
			return p.open, true
		}
	}
	return nil, false
}

// beginTLS marks the stream as encrypted, and follows the handshake if in begins one.
func (c *conn) beginTLS(e *Event, in *input) {
	o := &c.opaque
	o.encrypted = true
	// Whoever has accepted a connection is its server, even if it then acts as the client of TLS.
	if e.Sent && c.side != Server && isClientHello(in.data) {
		c.side = Client
		c.connect, o.handshake = c.newHandshake(e.Time), &handshake{start: e.Time}
	} else if !e.Sent && c.side == Server && !c.joined && in.data[0] == tlsHandshake {
		o.handshake = &handshake{start: e.Time}
	}
}

// startsTLS matches the header of a handshake or application record (RFC 8446, section 5.1).
func startsTLS(b []byte) bool {
	return len(b) >= 5 && (b[0] == tlsHandshake || b[0] == tlsData) && b[1] == 3 && b[2] <= 3 && b[3] <= 0x48
}

func isClientHello(record []byte) bool {
	return len(record) > 5 && record[0] == tlsHandshake && record[5] == 1
}

// An unreadKey identifies the undecodable traffic that shares a row.
type unreadKey struct {
	host           string
	cgroup         uint64
	pid            uint32 // a workload need not have a cgroup of its own
	side           Side
	encrypted, tls bool
	peer           netip.AddrPort
	// scale is that of a turnGroup, or 0 for traffic without turns.
	scale int
}

// hasPlaintext reports whether the TLS library is traced too, whose events account for the bytes of c.
func (c *conn) hasPlaintext() bool { return !c.tls && c.tracker.secure[c.id] != nil }

func (o *opaque) protocol() string {
	if o.encrypted {
		return "tls"
	}
	return "unknown"
}

// flushOpaque moves the counted bytes and turns to the Tracker, so that short connections share a row.
func (c *conn) flushOpaque(now time.Duration) {
	o := &c.opaque
	requestBytes, responseBytes := o.sent, o.received
	timed := o.timed
	o.sent, o.received, o.timed = 0, 0, o.timed[:0]
	isUnestablished := c.connect != nil || (o.handshake != nil && (o.handshake.failed || !o.handshake.finished))
	if (requestBytes+responseBytes == 0 && len(timed) == 0) || c.hasPlaintext() || isUnestablished {
		return
	}

	key := unreadKey{cgroup: c.cgroup, pid: c.pid, side: Client, encrypted: o.encrypted, tls: c.tls, peer: c.peer, host: c.host}
	// A client's port differs for each connection, so leave it out of the key.
	if c.side == Server || (c.side == UnknownSide && c.peer.Port() >= firstEphemeralPort) {
		key.side, key.peer = Server, netip.AddrPortFrom(c.peer.Addr(), 0)
		requestBytes, responseBytes = responseBytes, requestBytes
	}
	if len(timed) == 0 {
		// Without a turn, there is no request whose outcome could be known.
		r := c.findUnread(key, min(o.since, now))
		r.Outcome, r.Status, r.Weight = Undecoded, StatusUnknown, c.weight
		if o.encrypted {
			r.Status = StatusEncrypted
		}
		r.RequestBytes += requestBytes
		r.ResponseBytes += responseBytes
	}
	var turns uint64
	for _, g := range timed {
		turns += uint64(g.count)
	}
	for _, g := range timed {
		key.scale = g.scale
		r, weight := c.findUnread(key, g.start), g.count*c.weight
		r.Weight += weight
		r.Latency += g.latency * time.Duration(c.weight)
		r.Queued += g.queued * time.Duration(c.weight)
		// The turns share the bytes evenly.
		r.RequestBytes += requestBytes * uint64(weight) / turns
		r.ResponseBytes += responseBytes * uint64(weight) / turns
	}
}

// findUnread returns the row in which the traffic of key adds up.
func (c *conn) findUnread(key unreadKey, start time.Duration) *Request {
	t := c.tracker
	if t.unread[key] == nil && len(t.unread) >= maxUnread {
		key.pid, key.peer, key.host = 0, netip.AddrPort{}, ""
	}
	r := t.unread[key]
	if r == nil {
		r = new(c.newRequest(c.opaque.protocol(), start))
		r.Side, r.Peer, r.PeerHost, r.Queued, r.Weight = key.side, key.peer, key.host, 0, 0
		t.unread[key] = r
	}
	return r
}

func (t *Tracker) expireUnread(now time.Duration) {
	for key, r := range t.unread {
		if now-r.Time < unreadInterval {
			continue
		}
		if r.Outcome != Undecoded {
			// The row describes the average turn.
			r.Latency, r.Queued = r.Latency/time.Duration(r.Weight), r.Queued/time.Duration(r.Weight)
			r.RequestBytes, r.ResponseBytes = r.RequestBytes/uint64(r.Weight), r.ResponseBytes/uint64(r.Weight)
		}
		t.emit(r)
		delete(t.unread, key)
	}
}
