//go:build linux

package tap

import (
	"slices"
	"time"

	"trivet/internal/http/httpwatch"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

// An observer is the [httpwatch.Observer] of a connection.
type observer struct{ *conn }

// Classify notes the port's first request.
func (c observer) Classify(isHTTP bool) {
	if r := c.reader; isHTTP && !r.sawHTTP {
		r.sawHTTP = true
		r.cfg.OnHTTP()
	}
}

// Skip notes that the mirror has met something that it cannot parse.
func (c observer) Skip(string) { c.lostTrack = c.mirror.Obstacle() == httpwatch.NoObstacle }

// BeginRequest starts an exchange, unless no tap can want it. line is nil for HTTP/2.
func (c observer) BeginRequest(start time.Time, line []byte) uint64 {
	c.Classify(true) // the mirror does so only once, perhaps for what it found before a request
	taps := c.reader.cfg.Taps()
	if !slices.ContainsFunc(taps, func(t *Tap) bool { return !c.isCopiedFor(t) }) {
		return 0
	}
	x := c.reader.newExchange()
	if x == nil {
		countLoss(c.listReaders(), Unread, 1)
		return 0
	}
	x.conn, x.start, x.http2, x.uploading = c.conn, start, line == nil, true
	x.outcome.Ending, x.checkAt = carrierv1.Caught_ENDING_PENDING, start.Add(minGrace)
	for _, t := range taps {
		if !c.isCopiedFor(t) {
			x.taps = append(x.taps, t)
		}
	}
	x.writeLine(requestHead, line)
	return x.id
}

// WriteHeader appends to a head.
func (c observer) WriteHeader(id uint64, response bool, p []byte) {
	if x := c.reader.find(id); x != nil {
		x.write(partOf(response, requestHead), p)
	}
}

// WriteBody appends to a body.
func (c observer) WriteBody(id uint64, response bool, p []byte) {
	x := c.reader.findSelected(id)
	if x == nil {
		return
	}
	x.write(partOf(response, requestBody), p)
	if !response {
		c.reader.push(x.copies, p)
	}
}

// WriteFraming passes the framing of chunks to the wiretaps.
func (c observer) WriteFraming(id uint64, p []byte) {
	if x := c.reader.findSelected(id); x != nil {
		c.reader.push(x.copies, p)
	}
}

// WriteTrailer appends to a trailer.
func (c observer) WriteTrailer(id uint64, response bool, p []byte) {
	x := c.reader.findSelected(id)
	if x == nil {
		return
	}
	x.write(partOf(response, requestTrailer), p)
	switch {
	case response:
	case x.http2:
		for _, q := range x.copies {
			q.setTrailer(p)
		}
	default:
		c.reader.push(x.copies, p)
	}
}

// MissBody notes a gap in a body.
func (c observer) MissBody(id uint64, response bool, n int) {
	x := c.reader.findSelected(id)
	if x == nil {
		return
	}
	x.miss(partOf(response, requestBody), n)
	if !response {
		finishAll(x.copies, errIncomplete)
	}
}

// EndRequest ends a request, which may be after its response.
func (c observer) EndRequest(id uint64) {
	if x := c.reader.findSelected(id); x != nil {
		x.endRequest(nil)
	}
}

// AbortRequest ends a request that is incomplete.
func (c observer) AbortRequest(id uint64) {
	if x := c.reader.findSelected(id); x != nil {
		x.endRequest(errIncomplete)
	}
}

// SetStatus notes the status of the final response.
func (c observer) SetStatus(id uint64, status int) {
	if x := c.reader.findSelected(id); x != nil {
		x.beginResponse(status)
	}
}

// BeginResponse starts the head of the final response.
func (c observer) BeginResponse(id uint64, line []byte) {
	if x := c.reader.find(id); x != nil {
		x.writeLine(responseHead, line)
	}
}

// End does nothing, because Record follows and says more.
func (c observer) End(uint64, time.Duration, bool) {}

// Record ends a response, which need not have begun.
func (c observer) Record(e *httpwatch.Exchange) {
	c.cut = c.cut || (!e.Complete && e.Cut == httpwatch.CutUnseen)
	if x := c.reader.findSelected(e.ID); x != nil {
		x.endResponse(e)
	}
}
