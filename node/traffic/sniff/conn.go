//go:build linux

package sniff

import (
	"time"

	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/tcpip/seqnum"
)

const (
	// maxHeldBytes bounds the held segments of a capture, each of which counts as heldOverhead bytes more
	// than its data. A segment that finds no room becomes a gap.
	maxHeldBytes, heldOverhead = 16 << 20, 512
	// maxQueuedBytes is the part of that for directions that hold several segments. The rest is kept for
	// small requests.
	maxQueuedBytes = maxHeldBytes / 4 * 3
	// maxHeldSegments bounds those of one direction.
	maxHeldSegments = 4096
	// maxWindow is the largest window of TCP in bytes (RFC 7323, section 2.3).
	maxWindow = 1 << 30
)

// A conn puts the segments of one connection in order. It believes the server's segments, which the
// namespace's own kernel has made, and of the caller's only those that the server acknowledges.
type conn struct {
	Conn
	table  *table
	halves [2]half
	// sent is the sequence number after the server's last segment, once hasOutput is set.
	sent      seqnum.Value
	hasOutput bool
	// hasInput is set by the caller's first packet. A hidden caller has none, nor has an outbound
	// connection that a mesh has redirected.
	hasInput bool
	// accepted is set once the Handler has been asked for stream, which may be nil.
	accepted   bool
	stream     Stream
	lastPacket time.Time
}

// isUnused reports whether to forget c would lose nothing.
func (c *conn) isUnused() bool {
	switch {
	case c.accepted:
		return false
	case c.Joined:
		return c.LastSpeaker == UnknownSpeaker
	}
	return !c.hasInput || !c.hasOutput || c.halves[Input].ended
}

// isReplacedBy reports whether p belongs to a later connection with the same addresses.
func (c *conn) isReplacedBy(d Direction, p *packet) bool {
	h := &c.halves[d]
	switch {
	case d == Input && c.hasOutput:
		return false // the server's answer will tell
	case p.has(header.TCPFlagSyn):
		return h.known && uint32(p.seq)+1 != c.Seq[d]
	}
	return d == Output && h.known && !p.has(header.TCPFlagRst) && !p.seq.InWindow(h.next-maxWindow, 2*maxWindow)
}

// add processes a packet, and reports whether the connection goes on.
func (c *conn) add(d Direction, p *packet) bool {
	c.lastPacket = p.time
	if p.has(header.TCPFlagSyn) {
		p.seq++
	}
	var isOpen bool
	if d == Input {
		isOpen = c.addInput(p)
	} else {
		isOpen = c.addOutput(p)
	}
	return isOpen && (!c.halves[Input].closed || !c.halves[Output].closed)
}

// addInput holds the caller's segment until the server acknowledges it.
func (c *conn) addInput(p *packet) (isOpen bool) {
	c.hasInput = true
	if p.has(header.TCPFlagRst) {
		return !c.resetByCaller(p)
	}
	if p.has(header.TCPFlagSyn) || p.end() != p.seq {
		c.begin(Input, p.seq)
	}
	if p.has(header.TCPFlagAck) && c.hasOutput && p.ack.LessThanEq(c.sent) {
		c.acknowledge(Output, p.ack)
	}
	c.hold(Input, p)
	return true
}

// resetByCaller ends the connection if the server's kernel would, which is only for a reset with
// exactly the next sequence number (RFC 5961, section 3.2). It reports whether it has.
func (c *conn) resetByCaller(p *packet) bool {
	h := &c.halves[Input]
	end := h.findRunEnd()
	repeatsFIN := h.ended && p.seq+1 == end // Linux accepts this too
	if !h.known || !p.isIntact() || (p.seq != end && !repeatsFIN) {
		return false
	}
	c.advance(Input, end) // the server had no time to acknowledge it
	c.reset(Input, p.time)
	return true
}

// addOutput delivers what the server's segment acknowledges, and then the segment itself.
func (c *conn) addOutput(p *packet) (isOpen bool) {
	p.needsCheck = false
	switch {
	case p.has(header.TCPFlagRst) && !p.has(header.TCPFlagAck):
		c.reset(Output, p.time) // the server has no socket, so it has taken nothing
		return false
	case !c.hasInput && !p.has(header.TCPFlagSyn):
		c.Joined, c.halves = true, [2]half{}
		if len(p.data) > 0 {
			c.LastSpeaker = UnknownSpeaker // the response may go on
		}
		return !p.has(header.TCPFlagFin | header.TCPFlagRst)
	case !c.hasOutput:
		c.beginOutput(p)
	}
	if c.sent.LessThan(p.end()) {
		c.sent = p.end()
	}
	c.acknowledge(Input, p.ack)
	if p.has(header.TCPFlagRst) {
		c.reset(Output, p.time)
		return false
	}
	h := &c.halves[Output]
	if p.seq == h.next && len(p.data) > 0 && !h.ended {
		c.deliver(Output, p, p.dataEnd()) // the usual case needs no copy
	}
	c.hold(Output, p)
	c.advance(Output, h.findRunEnd())
	return true
}

// beginOutput takes the start of both directions from the server's first segment.
func (c *conn) beginOutput(p *packet) {
	in := &c.halves[Input]
	hasSpoken := in.known
	if !in.known || p.ack.LessThan(in.next) {
		in.known = false // an earlier segment is on its way, or the first one was not for this connection
		c.begin(Input, p.ack)
	}
	c.hasOutput, c.sent = true, p.seq
	c.begin(Output, p.seq)
	if hasSpoken && !p.has(header.TCPFlagSyn) && isLateCopy(in.listAtNext(), p) {
		c.table.heldBytes -= in.discard(p.ack)
		c.Seq[Input] = uint32(in.next)
		c.Joined = true
		c.LastSpeaker = UnknownSpeaker
	}
}

// isLateCopy reports whether the server's first segment shows that it had gone beyond the caller's first ones. Those
// may then repeat a SYN or a request that has been answered, even on a connection that has ended.
func isLateCopy(input []packet, output *packet) bool {
	return len(input) == 0 || input[0].ack != output.seq
}

// begin sets the start of a direction, unless that is known.
func (c *conn) begin(d Direction, seq seqnum.Value) {
	if h := &c.halves[d]; !h.known {
		h.next, h.known, c.Seq[d] = seq, true, uint32(seq)
	}
}

// hold keeps p if it has anything that has not been delivered, and there is room.
func (c *conn) hold(d Direction, p *packet) {
	h, limit := &c.halves[d], maxHeldBytes
	if len(h.held) > 0 {
		limit = maxQueuedBytes
	}
	isNew := p.end() != p.seq && h.next.LessThan(p.end()) && !h.ended
	hasRoom := len(h.held) < maxHeldSegments && c.table.heldBytes+p.heldBytes() <= limit
	if isNew && hasRoom {
		h.hold(p)
		c.table.heldBytes += p.heldBytes()
	}
}

// acknowledge notes that the receiver of d has everything before ack.
func (c *conn) acknowledge(d Direction, ack seqnum.Value) {
	if h := &c.halves[d]; ack.InWindow(h.next, maxWindow) {
		c.advance(d, ack)
		h.closed = h.ended
	}
}

// advance delivers what is held before limit, and a gap for whatever is not.
func (c *conn) advance(d Direction, limit seqnum.Value) {
	h := &c.halves[d]
	c.table.heldBytes -= h.prune()
	for h.next.LessThan(limit) && !h.ended {
		switch p, end := h.choose(limit); {
		case p == nil:
			if s := c.open(); s != nil {
				s.Gap(d, int(h.next.Size(end)))
			}
			h.next = end
		case h.next.LessThan(p.dataEnd()):
			c.deliver(d, p, end)
		default:
			h.next, h.ended = h.next+1, true
			c.end(d, false, p.time)
		}
		c.table.heldBytes -= h.prune()
	}
}

// deliver passes on the bytes of p from the next one up to end.
func (c *conn) deliver(d Direction, p *packet, end seqnum.Value) {
	h, other := &c.halves[d], &c.halves[d.reverse()]
	if d == Input && p.has(header.TCPFlagAck) && p.ack.LessThanEq(c.sent) {
		c.acknowledge(Output, p.ack) // a missed response precedes the request that follows it
	}
	if p.time.After(h.delivered) { // the receiver could not read it before the bytes that precede it
		h.delivered = p.time
	}
	segment := Segment{Direction: d, Seq: uint32(h.next), Data: p.slice(h.next, end), Time: h.delivered}
	if p.has(header.TCPFlagAck) && p.ack.LessThan(other.next) {
		segment.Unacked = int(p.ack.Size(other.next))
	}
	h.next = end
	if s := c.open(); s != nil {
		s.Data(segment)
	}
}

// open returns the connection's Stream, or nil if it is ignored.
func (c *conn) open() Stream {
	if !c.accepted {
		c.accepted = true
		c.stream = c.table.handler.Accept(c.Conn)
	}
	return c.stream
}

// reset says that the sender of d has reset the connection, after whatever the server had sent.
func (c *conn) reset(d Direction, at time.Time) {
	if c.hasOutput && c.accepted {
		c.advance(Output, c.sent)
	}
	c.end(d, true, at)
}

func (c *conn) end(d Direction, reset bool, at time.Time) {
	if c.stream != nil {
		c.stream.End(d, reset, at)
	}
}

func (c *conn) close() {
	for _, h := range c.halves {
		for _, p := range h.held {
			c.table.heldBytes -= p.heldBytes()
		}
	}
	if c.stream != nil {
		c.stream.Close()
	}
}
