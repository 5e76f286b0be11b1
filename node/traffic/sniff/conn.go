//go:build linux

package sniff

import (
	"bytes"
	"slices"
	"time"

	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/tcpip/seqnum"
)

const (
	// maxHeldBytes bounds the segments of a capture that wait for earlier ones, each of which counts
	// as heldOverhead bytes more than its data. Beyond it, what they wait for is a gap.
	maxHeldBytes, heldOverhead = 16 << 20, 512
	// maxWindow is the largest window of TCP in bytes (RFC 7323, section 2.3).
	maxWindow = 1 << 30
)

// A half is the state of one direction.
type half struct {
	// next is the sequence number that is delivered next, once known is set.
	next  seqnum.Value
	known bool
	// held has the segments that begin after next, in order.
	held []packet
	// ended is set by a FIN, and closed by its acknowledgment.
	ended, closed bool
}

// A conn puts the segments of one connection in order.
type conn struct {
	Conn
	table  *table
	halves [2]half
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
	return !c.accepted && (c.Joined || !c.hasInput || !c.halves[Output].known || c.halves[Input].ended)
}

// isReplacedBy reports whether p belongs to a later connection with the same addresses.
func (c *conn) isReplacedBy(d Direction, p *packet) bool {
	h := &c.halves[d]
	if p.has(header.TCPFlagSyn) {
		return h.known && uint32(p.seq)+1 != c.Seq[d]
	}
	return h.known && !p.has(header.TCPFlagRst) && !p.seq.InWindow(h.next-maxWindow, 2*maxWindow)
}

// add processes a packet, and reports whether the connection goes on.
func (c *conn) add(d Direction, p *packet) bool {
	c.lastPacket, c.hasInput = p.time, c.hasInput || d == Input
	if p.has(header.TCPFlagSyn) {
		p.seq++
	} else if !c.hasInput {
		c.Joined, c.IdleSince, c.halves = true, p.time, [2]half{}
		return !p.has(header.TCPFlagFin | header.TCPFlagRst)
	}
	c.begin(d, p.seq)
	if p.has(header.TCPFlagAck) {
		c.acknowledge(d.reverse(), p.ack)
	}
	if p.has(header.TCPFlagRst) {
		c.end(d, true, p.time)
		return false
	}
	if len(p.data) > 0 || p.has(header.TCPFlagFin) {
		c.receive(d, p)
	}
	return !c.halves[Input].closed || !c.halves[Output].closed
}

// begin sets the start of a direction, unless that is known.
func (c *conn) begin(d Direction, seq seqnum.Value) {
	if h := &c.halves[d]; !h.known {
		h.next, h.known, c.Seq[d] = seq, true, uint32(seq)
	}
}

// acknowledge notes that the receiver of d has everything before ack.
func (c *conn) acknowledge(d Direction, ack seqnum.Value) {
	c.begin(d, ack)
	h := &c.halves[d]
	if ack.InWindow(h.next, maxWindow) {
		c.skipTo(d, ack)
		h.closed = h.ended
	}
}

// skipTo gives up waiting for the bytes before seq.
func (c *conn) skipTo(d Direction, seq seqnum.Value) {
	for h := &c.halves[d]; h.next.LessThan(seq) && !h.ended; c.deliverHeld(d) {
		end := seq
		if len(h.held) > 0 && h.held[0].seq.LessThan(seq) {
			end = h.held[0].seq
		}
		if s := c.open(); s != nil {
			s.Gap(d, int(h.next.Size(end)))
		}
		h.next = end
	}
}

func (c *conn) receive(d Direction, p *packet) {
	h, t := &c.halves[d], c.table
	if h.next.LessThan(p.seq) && t.heldBytes+len(p.data)+heldOverhead > maxHeldBytes {
		c.skipTo(d, p.seq)
	}
	if p.seq.LessThanEq(h.next) {
		c.deliver(d, p)
		c.deliverHeld(d)
		return
	}
	i, _ := slices.BinarySearchFunc(h.held, p.seq, func(held packet, seq seqnum.Value) int { return int(int32(held.seq - seq)) })
	h.held = slices.Insert(h.held, i, *p)
	h.held[i].data = bytes.Clone(p.data)
	t.heldBytes += len(p.data) + heldOverhead
}

// deliverHeld delivers the held segments that need wait no longer.
func (c *conn) deliverHeld(d Direction) {
	h := &c.halves[d]
	for len(h.held) > 0 && h.held[0].seq.LessThanEq(h.next) {
		p := h.held[0]
		h.held[0], h.held = packet{}, h.held[1:]
		c.table.heldBytes -= len(p.data) + heldOverhead
		p.time = c.lastPacket // the receiver could not read it any sooner
		c.deliver(d, &p)
	}
}

// deliver passes on the new part of a segment that does not begin after the next byte.
func (c *conn) deliver(d Direction, p *packet) {
	h, other := &c.halves[d], &c.halves[d.reverse()]
	if h.ended {
		return
	}
	if seen := int(p.seq.Size(h.next)); seen < len(p.data) {
		segment := Segment{Direction: d, Seq: uint32(h.next), Data: p.data[seen:], Time: p.time}
		if p.has(header.TCPFlagAck) && p.ack.LessThan(other.next) {
			segment.Unacked = int(p.ack.Size(other.next))
		}
		h.next.UpdateForward(seqnum.Size(len(segment.Data)))
		if s := c.open(); s != nil {
			s.Data(segment)
		}
	}
	if p.has(header.TCPFlagFin) && p.seq.Add(seqnum.Size(len(p.data)+p.cut)) == h.next {
		h.next, h.ended = h.next+1, true
		c.end(d, false, p.time)
	}
}

// open returns the connection's Stream, or nil if it is ignored.
func (c *conn) open() Stream {
	if !c.accepted {
		c.accepted = true
		if c.IdleSince.Before(c.table.completeSince) {
			c.IdleSince = c.table.completeSince
		}
		c.stream = c.table.handler.Accept(c.Conn)
	}
	return c.stream
}

func (c *conn) end(d Direction, reset bool, at time.Time) {
	if c.stream != nil {
		c.stream.End(d, reset, at)
	}
}

func (c *conn) close() {
	for _, h := range c.halves {
		for _, p := range h.held {
			c.table.heldBytes -= len(p.data) + heldOverhead
		}
	}
	if c.stream != nil {
		c.stream.Close()
	}
}
