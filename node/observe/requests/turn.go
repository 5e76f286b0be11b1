//go:build linux

package requests

import (
	"math"
	"math/bits"
	"net/netip"
	"slices"
	"time"
)

// Without a decoder, only the direction, size and time of the bytes are known. A turn is a message
// of the client and the first byte that the server sends after it. But that byte need not be a
// reply, and a message may need none: logs flow one way, servers push, both sides send heartbeats
// and acknowledgements, and clients say goodbye.
//
// So a turn counts only if it is prompt, or if a reply was expected. One connection can carry
// messages of both kinds, and only their sizes tell them apart. A reply is expected to a message
// if those of about its size have been getting replies on its connection, and to the first message
// for a server that has answered that of an earlier connection. Only a message that expects a reply
// is ever waiting or unanswered.
const (
	// Calls within messageGap are parts of one message. It is IGNORED_INTERVAL in modules/requests.
	messageGap = 5 * time.Millisecond
	// A turn is prompt if it takes less than the pause before it, which is raised to minPrompt and
	// limited to minWait. A byte that follows so closely is hardly a coincidence.
	minPrompt = 50 * time.Millisecond
	// provingReplies is the number of prompt turns that show that a size gets replies. Those within
	// setupTime do not count, because one-way protocols begin with a handshake too.
	provingReplies, setupTime = 3, time.Second
	// doubtTime is how long no reply is expected after a side has spoken twice, minWait apart. It is
	// longer than the usual intervals of heartbeats.
	doubtTime = 10 * time.Minute
	// A client that goes on sending for maxMonologue is not waiting for a reply.
	maxMonologue = 30 * time.Second
	// A client that closes within goodbyeTime was not waiting either.
	goodbyeTime = 200 * time.Millisecond
	// maxControl is the size of a TLS alert or of two acknowledgements of HTTP/2, as records.
	maxControl = 96
	// minBinaryRequest is the size of a header of memcached's binary protocol. Less, unless it is
	// text, is an acknowledgement, a heartbeat or a goodbye.
	minBinaryRequest = 24
	// Sizes are alike if they are within 9 %, which allows for IDs of different lengths, or above 60 kB.
	classesPerDoubling, sizeClasses = 8, 128
	// needsNoReply marks a size that was followed by silence before it had been getting replies.
	needsNoReply = -1
	// maxAnswering limits Tracker.answering.
	maxAnswering = 4096
)

// A turn is the state of the latest turn of a connection, and what the earlier ones have shown.
type turn struct {
	// size is the number of bytes that the client has sent since the server last did. The
	// first of them moved at first, and the latest at last.
	size        uint64
	first, last time.Duration
	// lead is the part of size that moved within messageGap, and binary is set if it is not text.
	lead   uint64
	binary bool
	// start is when the latest message began, after a pause. A server read it queued after its arrival.
	start, pause, queued time.Duration
	// opening is set if these are the client's first bytes on the connection.
	opening bool
	// pushed is set if the server has spoken twice since the client last did.
	pushed bool

	began, lastReply, doubtUntil time.Duration
	// replies counts the prompt ones by the size of lead, up to provingReplies.
	replies [sizeClasses]int8
}

// A serverKey identifies a server to the processes of a cgroup.
type serverKey struct {
	cgroup uint64
	peer   netip.AddrPort
	tls    bool
}

// A turnGroup adds up the turns of one scale, whose latencies are within a factor of 1.5.
type turnGroup struct {
	scale                  int // at least 1
	count                  uint32
	start, latency, queued time.Duration
}

func (c *conn) isRequest(sent bool) bool { return sent != (c.side == Server) }
func (c *conn) server() serverKey        { return serverKey{c.cgroup, c.peer, c.tls} }

// skip accounts for bytes that had no event. If they are the server's, the turn has ended at an unknown time.
func (u *turn) skip(request bool, n uint64) {
	if !request {
		u.size = 0
	} else if u.size > 0 {
		u.size += n
	}
}

func (u *turn) doubt(now time.Duration) {
	u.doubtUntil = now + doubtTime
	for i, n := range u.replies {
		u.replies[i] = min(n, 0)
	}
}

// findReplies returns the entry of replies for the current turn.
func (u *turn) findReplies() *int8 {
	return &u.replies[min(int(classesPerDoubling*math.Log2(float64(max(u.lead, 1)))), sizeClasses-1)]
}

// isControl reports whether the client has sent too little to be sure that it is a request.
func (o *opaque) isControl() bool { return o.encrypted && o.turn.size <= maxControl }

// awaitsReply reports whether the client has sent a message that is known to need a reply.
func (c *conn) awaitsReply() bool {
	u := &c.opaque.turn
	switch {
	case u.size == 0 || c.opaque.isControl() || u.last-u.first >= maxMonologue || c.hasPlaintext():
		return false
	case u.opening:
		return c.side == Client && c.tracker.answering[c.server()]
	}
	return *u.findReplies() == provingReplies && (!u.binary || u.lead >= minBinaryRequest)
}

func (c *conn) followTurn(e *Event) {
	u := &c.opaque.turn
	if u.began == 0 {
		u.began = e.Time
	}
	if !c.isRequest(e.Sent) {
		c.addReply(e)
		return
	}
	if e.Sent && e.Time <= u.lastReply {
		u.pushed = false // another thread has read the reply before this send returned
		return
	}
	acknowledged := u.size > 0 && c.opaque.isControl() && e.Time-u.last >= minWait
	if u.pushed || acknowledged {
		u.pushed = false
		u.doubt(e.Time)
	}
	if pause := e.Time - max(u.last, u.lastReply, u.began); u.size == 0 || pause >= messageGap {
		u.start, u.pause, u.queued = e.Time, pause, e.Queued
	}
	if u.size == 0 {
		u.first, u.opening, u.lead = e.Time, e.Offset == 0, 0
		if len(e.Data) > 0 {
			u.binary = e.Data[0] < ' '
		}
	}
	if e.Time-u.first < messageGap {
		u.lead += uint64(e.Size)
	}
	u.last = e.Time
	u.size += uint64(e.Size)
}

func (c *conn) addReply(e *Event) {
	u, arrived := &c.opaque.turn, e.Time-e.Queued
	if u.size == 0 {
		u.pushed = u.pushed || (u.lastReply > 0 && arrived-u.lastReply >= minWait)
		u.lastReply = e.Time
		return
	}
	arrived = max(arrived, u.start)
	limit := min(max(u.pause, minPrompt), minWait)
	isSetup := u.first-u.began < setupTime
	if isSetup {
		limit = minWait // the pause is the time before the connection
	}
	prompt := arrived-u.last < limit
	// A slow handshake has a row of its own.
	if prompt || (c.awaitsReply() && !(u.opening && c.opaque.encrypted)) {
		c.opaque.addTurn(e.Time, e.Time-arrived)
	}
	spokeTwice := u.last-u.first >= minWait
	switch replies := u.findReplies(); {
	case spokeTwice && prompt:
		u.doubt(e.Time) // the reply is to the latest message, and the first needed none
	case isSetup || *replies == provingReplies || *replies == needsNoReply:
	case arrived-u.first >= minWait:
		*replies = needsNoReply
	case prompt && u.start == u.first && e.Time >= u.doubtUntil:
		*replies++
	}
	if u.opening && prompt && !spokeTwice && c.side == Client {
		c.markServerAnswering()
	}
	u.size, u.lastReply = 0, e.Time
}

// markServerAnswering remembers that the server of c has answered the first message of a connection.
func (c *conn) markServerAnswering() {
	t := c.tracker
	if len(t.answering) >= maxAnswering {
		clear(t.answering)
	}
	t.answering[c.server()] = true
}

// addTurn counts the current turn, whose reply lay unread at the client for the given time before end.
func (o *opaque) addTurn(end, unread time.Duration) {
	start := o.turn.start - o.turn.queued
	latency := max(end-start, 0)
	steps := uint64(latency/(100*time.Microsecond)) + 1
	scale := bits.Len64(steps * steps)
	i := slices.IndexFunc(o.timed, func(g turnGroup) bool { return g.scale == scale })
	if i < 0 {
		i, o.timed = len(o.timed), append(o.timed, turnGroup{scale: scale, start: start})
	}
	g := &o.timed[i]
	g.count, g.latency, g.queued = g.count+1, g.latency+latency, g.queued+min(o.turn.queued+unread, latency)
}

// findAwaited returns the current turn if it has awaited a reply since the given time, or nil.
func (c *conn) findAwaited(since time.Duration) *exchange {
	u := &c.opaque.turn
	if u.first > since || c.connect != nil || !c.awaitsReply() {
		return nil
	}
	x := &exchange{Request: c.newRequest(c.opaque.protocol(), u.first)}
	x.Queued = u.queued
	return x
}
