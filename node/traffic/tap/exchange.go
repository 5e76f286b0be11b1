//go:build linux

package tap

import (
	"bytes"
	"slices"
	"time"

	"trivet/internal/http/http1"
	"trivet/internal/http/httpcatch"
	"trivet/internal/http/httpwatch"
)

// The parts of an exchange, in the order of the header that [Owner.Send] gets.
const (
	requestHead = iota
	requestBody
	requestTrailer
	responseHead
	responseBody
	responseTrailer
	numParts
)

const (
	// exchangeBytes is about the memory of an exchange without its parts, of which each has at
	// least minPart bytes.
	exchangeBytes, minPart = 512, 256
	// Of up to maxReused exchanges that have ended, the parts of up to reusedPart bytes are used again.
	maxReused, reusedPart = 256, 16 << 10
	// indexBits is the size of the index in the ID of an exchange. The other bits count its uses.
	indexBits = 24
)

// partOf returns a part of the request, or its counterpart in the response.
func partOf(response bool, part int) int {
	if response {
		return part + responseHead
	}
	return part
}

// An exchange is a request and its response that some tap may want. Exchanges are reused, so that
// one that no tap selects allocates nothing.
type exchange struct {
	id uint64
	// conn is nil unless the exchange is in progress.
	conn  *conn
	start time.Time
	http2 bool
	// taps holds the candidates until selected is set, and then the catches that are undecided.
	taps     []*Tap
	selected bool
	// copies holds those of the wiretaps, until the request has ended.
	copies []*queue

	// uploading is set until the request has ended, which may be after the response.
	uploading, requestComplete bool
	// outcome.Ending is pending until the response has ended.
	outcome         httpcatch.Outcome
	sent, firstByte time.Duration
	// checkAt is when to see whether the exchange matches although it has not ended.
	checkAt time.Time

	// The Reader's budget counts the capacity of parts. sizes also counts what was not kept.
	parts [numParts][]byte
	sizes [numParts]int64
	// loss is set once the parts are given up. The exchange goes on, because only a loss that matches
	// is worth a report.
	loss Loss
	// skipsBody is set if only a broken connection can still make the response match.
	skipsBody bool
	// shared is set if a catch has taken the parts.
	shared bool
}

// newExchange returns nil if there is no memory.
func (r *Reader) newExchange() *exchange {
	if n := len(r.free); n > 0 {
		x := r.free[n-1]
		r.free = r.free[:n-1]
		return x
	}
	if !r.reserve(exchangeBytes, 0) {
		return nil
	}
	x := &exchange{id: 1<<indexBits | uint64(len(r.exchanges))}
	r.exchanges = append(r.exchanges, x)
	return x
}

// find returns the exchange with the given ID, or nil if no tap wants it any more.
func (r *Reader) find(id uint64) *exchange {
	if i := int(id % (1 << indexBits)); i < len(r.exchanges) && r.exchanges[i].id == id {
		return r.exchanges[i]
	}
	return nil
}

// findSelected is like find for an event that follows the request's head.
func (r *Reader) findSelected(id uint64) *exchange {
	if x := r.find(id); x != nil && !x.selected {
		x.selectTaps()
	}
	return r.find(id)
}

// hasHead reports whether the request's head has been kept to its end.
func (x *exchange) hasHead() bool {
	head := x.parts[requestHead]
	if x.http2 {
		return len(head) > len(newline) && x.sizes[requestHead] == int64(len(head))
	}
	return bytes.HasSuffix(head, []byte("\n\r\n")) || bytes.HasSuffix(head, []byte("\n\n"))
}

// selectTaps starts the wiretaps that want the request, and keeps the catches that may.
func (x *exchange) selectTaps() {
	c, r := x.conn, x.conn.reader
	head, candidates := x.parts[requestHead], x.taps
	x.selected, x.taps = true, x.taps[:0]
	if !x.hasHead() {
		countLoss(candidates, Unread, 1)
		x.finishIfDone()
		return
	}
	x.outcome.GRPC = x.http2 && bytes.Contains(head, []byte("\ncontent-type: application/grpc"))
	isUnproven := c.mirror.Pairing() == httpwatch.Unproven
	if c.mayProbe || isUnproven || slices.ContainsFunc(candidates, func(t *Tap) bool { return t.Filter != nil }) {
		x.parseHead(&r.request)
	}
	c.callerWaits = isUnproven && cannotPipeline(&r.request)
	if c.mayProbe && r.cfg.Probes.IsProbeRequest(&r.request, c.Caller, c.Server) {
		candidates = nil
	}
	for _, t := range candidates {
		switch {
		case t.Catch != nil && t.Filter.MatchRoute(&r.request):
			x.taps = append(x.taps, t)
		case t.Catch == nil && t.Filter.Match(&r.request):
			x.copies = append(x.copies, r.copyRequest(t, x))
		}
	}
	x.finishIfDone()
}

// parseHead fills req from the request's head, as the router would.
func (x *exchange) parseHead(req *http1.Request) {
	if x.http2 {
		req.ParseHTTP2(x.parts[requestHead])
	} else {
		_ = req.Parse(x.parts[requestHead]) // a server may accept a head whose framing is ambiguous
	}
}

var newline = []byte("\n")

func (x *exchange) writeLine(part int, line []byte) {
	x.write(part, line)
	x.write(part, newline)
}

// countRoom returns the number of bytes that a part may still keep, and its limit.
func (x *exchange) countRoom(part int) (room, limit int) {
	switch {
	case x.loss != "", len(x.taps) == 0, part == responseBody && x.skipsBody:
		return 0, 0
	case part == requestBody, part == responseBody:
		limit = httpcatch.MaxBody
	default:
		limit = httpcatch.MaxHead
	}
	return limit - len(x.parts[part]), limit
}

// write appends to a part.
func (x *exchange) write(part int, p []byte) {
	room, limit := x.countRoom(part)
	x.sizes[part] += int64(len(p))
	data, p := x.parts[part], p[:min(len(p), room)]
	if need := len(data) + len(p); need > cap(data) {
		size := min(max(need, 4*cap(data), minPart), limit)
		if !x.conn.reader.reserve(size-cap(data), size) {
			x.lose(CopyDropped)
			return
		}
		data = append(make([]byte, 0, size), data...)
	}
	x.parts[part] = append(data, p...)
}

// miss is like write for n bytes that were not seen.
func (x *exchange) miss(part, n int) {
	x.sizes[part] += int64(n)
	if room, _ := x.countRoom(part); room > 0 {
		x.lose(Unread)
	}
}

// lose gives up the parts.
func (x *exchange) lose(cause Loss) {
	x.conn.reader.bytes.release(x.countHeld())
	x.parts, x.loss = [numParts][]byte{}, cause
}

func (x *exchange) countHeld() (n int) {
	for _, data := range x.parts {
		n += cap(data)
	}
	return n
}

// endRequest ends the request, which is incomplete if err is not nil.
func (x *exchange) endRequest(err error) {
	finishAll(x.copies, err)
	x.copies, x.uploading, x.requestComplete = nil, false, err == nil
	if err == nil && x.sizes[requestBody] > 0 {
		x.sent = x.elapsed()
	}
	x.finishIfDone()
}

func (x *exchange) elapsed() time.Duration { return max(x.conn.reader.now.Sub(x.start), 0) }

// finishIfDone decides an exchange that has ended, and frees one that no tap needs any more.
func (x *exchange) finishIfDone() {
	if !x.uploading && !x.isPending() {
		x.decide()
	}
	if len(x.taps) > 0 || len(x.copies) > 0 {
		return
	}
	r := x.conn.reader
	for i, data := range x.parts {
		x.parts[i] = data[:0]
		if x.shared || cap(data) > reusedPart || len(r.free) >= maxReused {
			r.bytes.release(cap(data))
			x.parts[i] = nil
		}
	}
	*x = exchange{id: x.id + 1<<indexBits, taps: x.taps, parts: x.parts}
	r.free = append(r.free, x)
}
