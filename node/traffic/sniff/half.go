//go:build linux

package sniff

import (
	"bytes"
	"slices"
	"time"

	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/tcpip/seqnum"
)

// A half is the state of one direction of a connection.
type half struct {
	// next is the sequence number that is delivered next, once known is set.
	next  seqnum.Value
	known bool
	// held has the segments that have yet to be delivered, in the order of their sequence numbers.
	held []packet
	// delivered is the time of the last delivery.
	delivered time.Time
	// ended is set by a FIN, and closed by its acknowledgment.
	ended, closed bool
}

// hold keeps a copy of p.
func (h *half) hold(p *packet) {
	compare := func(held packet, seq seqnum.Value) int { return int(int32(held.seq - seq)) }
	i, _ := slices.BinarySearchFunc(h.held, p.seq, compare)
	h.held = slices.Insert(h.held, i, *p)
	h.held[i].data = bytes.Clone(p.data)
}

// listAtNext returns the held segments that do not begin after next.
func (h *half) listAtNext() []packet {
	n := slices.IndexFunc(h.held, func(p packet) bool { return h.next.LessThan(p.seq) })
	if n < 0 {
		return h.held
	}
	return h.held[:n]
}

// prune forgets the segments that end before next, and returns the memory that they counted as.
func (h *half) prune() (freedBytes int) {
	begun := h.listAtNext()
	first := len(begun) // of the segments that stay, which move toward the later ones
	for _, p := range slices.Backward(begun) {
		if h.next.LessThan(p.end()) {
			first--
			begun[first] = p
		} else {
			freedBytes += p.heldBytes()
		}
	}
	clear(begun[:first])
	if first == len(h.held) {
		h.held = h.held[:0] // which the next segment uses again
	} else {
		h.held = h.held[first:]
	}
	return freedBytes
}

// discard passes over the bytes before seq, and returns the memory that this frees.
func (h *half) discard(seq seqnum.Value) (freedBytes int) {
	h.next = seq
	return h.prune()
}

// findRunEnd returns the sequence number up to which intact segments follow next without a hole.
func (h *half) findRunEnd() seqnum.Value {
	end := h.next
	for i := range h.held {
		p := &h.held[i]
		if end.LessThan(p.seq) {
			break
		}
		if end.LessThan(p.end()) && p.isIntact() {
			end = p.end()
		}
	}
	return end
}

// choose returns the held segment that has the receiver's next bytes or FIN, and where to stop taking from it.
// The receiver has everything before limit. A segment that it has taken a part of counts whole, because readers
// rely on the sender's boundaries. The segment is nil if what the receiver has is not known.
func (h *half) choose(limit seqnum.Value) (_ *packet, end seqnum.Value) {
	begun := h.listAtNext()
	end = h.next.Add(maxWindow)
	if len(begun) < len(h.held) {
		end = h.held[len(begun)].seq
	}
	copies := make([]*packet, 0, 2)
	for i := range begun {
		if p := &begun[i]; h.next.LessThan(p.dataEnd()) {
			copies = append(copies, p)
			end = earlier(end, p.dataEnd())
		}
	}
	if len(copies) == 0 {
		return h.findFIN(begun, limit), earlier(end, limit)
	}
	// The receiver has discarded all but one of the copies that differ. A checksum is the only cause that they show.
	if !haveSameBytes(copies, h.next, end) {
		copies = slices.DeleteFunc(copies, func(p *packet) bool { return !p.isIntact() })
	}
	if len(copies) == 0 || !haveSameBytes(copies, h.next, end) {
		return nil, earlier(end, limit)
	}
	return slices.MinFunc(copies, func(a, b *packet) int { return a.time.Compare(b.time) }), end
}

// findFIN returns the segment whose FIN is at next, if that is the last thing that the receiver has.
func (h *half) findFIN(segments []packet, limit seqnum.Value) *packet {
	i := slices.IndexFunc(segments, func(p packet) bool { return p.has(header.TCPFlagFin) && p.end() == h.next+1 })
	if i < 0 || limit != h.next+1 {
		return nil
	}
	return &segments[i]
}

func haveSameBytes(copies []*packet, from, to seqnum.Value) bool {
	differs := func(p *packet) bool { return !bytes.Equal(p.slice(from, to), copies[0].slice(from, to)) }
	return !slices.ContainsFunc(copies[1:], differs)
}

func earlier(a, b seqnum.Value) seqnum.Value {
	if a.LessThan(b) {
		return a
	}
	return b
}
