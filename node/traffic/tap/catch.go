//go:build linux

package tap

import (
	"bytes"
	"context"
	"slices"
	"time"

	"trivet/internal/http/httpbody"
	"trivet/internal/http/httpcatch"
	"trivet/internal/http/httpwatch"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

const (
	// grace is how long an exchange that already matches a catch may take to end, unless the catch is
	// for slow ones. It is then sent as far as it has come.
	grace, minGrace = 10 * time.Second, httpcatch.SlowGrace
	// maxUndecided is how long after a catch's own duration the bytes of an undecided exchange
	// are kept. Streams would otherwise hold their memory for days.
	maxUndecided = 5 * time.Minute
	// recheckInterval is the time between two checks of an exchange that is overdue, and does not match.
	recheckInterval = minGrace
)

// A match is the copy of an exchange whose outcome a catch selects. The Tap's budget counts its size.
type match struct {
	tap    *Tap
	header *carrierv1.Caught
	parts  [numParts][]byte
	size   int
	// searched is set if the catch's text has been found.
	searched bool
}

func (x *exchange) isPending() bool { return x.outcome.Ending == carrierv1.Caught_ENDING_PENDING }

func (x *exchange) beginResponse(status int) {
	x.outcome.Status, x.firstByte = status, x.elapsed()
	// A gRPC status follows the body, so the head cannot rule a call out.
	x.skipsBody = !x.outcome.GRPC && !slices.ContainsFunc(x.taps, func(t *Tap) bool { return t.Catch.MatchStatus(x.outcome) })
}

func (x *exchange) endResponse(e *httpwatch.Exchange) {
	x.outcome.Duration, x.outcome.GRPCStatus = x.elapsed(), e.GRPCStatus
	switch {
	case e.Complete:
		x.outcome.Ending = carrierv1.Caught_ENDING_COMPLETE
	case e.Cut == httpwatch.CutByCaller:
		x.outcome.Ending = carrierv1.Caught_ENDING_ABANDONED
	case e.Cut == httpwatch.CutByServer:
		x.outcome.Ending = carrierv1.Caught_ENDING_DROPPED
	default:
		countLoss(x.taps, Unread, 1)
		x.taps = x.taps[:0]
	}
	if len(x.taps) > 0 && x.outcome.Status != 0 {
		x.conn.noteAnswer()
	}
	x.finishIfDone()
}

// decide passes an exchange that has ended to the catches that it matches.
func (x *exchange) decide() {
	for _, t := range x.taps {
		if !t.Catch.Match(x.outcome) {
			continue
		}
		// To decompress would hold up the Reader.
		postponed := t.Catch.Text() != "" && x.loss == "" && hasContentCoding(x.parts[responseHead])
		if postponed || t.search(&x.parts, x.loss == "" && x.isBodyWhole()) {
			x.offer(t, x.outcome, !postponed)
		}
	}
	x.taps = x.taps[:0]
}

func (x *exchange) isBodyWhole() bool {
	return x.sizes[responseBody] == int64(len(x.parts[responseBody]))
}

func hasContentCoding(head []byte) bool {
	const name = "content-encoding:"
	for line := range bytes.Lines(head) {
		if len(line) > len(name) && bytes.EqualFold(line[:len(name)], []byte(name)) {
			return true
		}
	}
	return false
}

// search reports whether a response has the text of t, if there is one. whole says that all of its body is in parts.
func (t *Tap) search(parts *[numParts][]byte, whole bool) bool {
	found, complete := httpbody.Search(t.Catch.Text(), parts[responseHead], parts[responseBody], parts[responseTrailer])
	if !found && (!complete || !whole) {
		t.Owner.ReportUnsearched()
	}
	return found
}

// checkUnfinished passes an exchange to the catches that it matches although it has not ended.
func (x *exchange) checkUnfinished() {
	r := x.conn.reader
	x.checkAt = r.now.Add(recheckInterval)
	if (!x.selected && !x.hasHead()) || r.findSelected(x.id) == nil {
		return
	}
	var slowest time.Duration
	x.taps = slices.DeleteFunc(x.taps, func(t *Tap) bool {
		slowest = max(slowest, t.Catch.SlowerThan())
		return x.offerUnfinished(t)
	})
	// Free the bytes, but go on, so that a late match is still reported as dropped.
	if x.elapsed() > slowest+maxUndecided {
		x.lose(CopyDropped)
	}
	x.finishIfDone()
}

// offerUnfinished reports whether the exchange is overdue for t and matches it.
func (x *exchange) offerUnfinished(t *Tap) bool {
	wait := grace
	if t.Catch.SlowerThan() > 0 {
		wait = httpcatch.SlowGrace
	}
	if due := x.start.Add(max(t.Catch.SlowerThan(), x.firstByte) + wait); x.conn.reader.now.Before(due) {
		if due.Before(x.checkAt) {
			x.checkAt = due
		}
		return false
	}
	outcome := x.outcome
	if x.isPending() {
		outcome.Duration = x.elapsed()
		if x.conn.mirror.CallerLeft() {
			outcome.Ending = carrierv1.Caught_ENDING_ABANDONED
		}
	}
	if !t.Catch.Match(outcome) {
		return false
	}
	found, _ := httpbody.Search(t.Catch.Text(), x.parts[responseHead], x.parts[responseBody], x.parts[responseTrailer])
	switch {
	case !found:
		return false
	case x.isPending() && x.start.Before(x.conn.reader.dropped):
		t.Owner.CountLoss(Unread, 1) // its end may be among the lost packets
		return true
	case x.isPending() && outcome.Status != 0:
		x.conn.noteAnswer()
	}
	x.offer(t, outcome, true)
	return true
}

// offer sends the exchange to t, as soon as its response is known to be its own.
func (x *exchange) offer(t *Tap, outcome httpcatch.Outcome, searched bool) {
	c, size := x.conn, exchangeBytes+x.countHeld()
	pairing := c.mirror.Pairing()
	if outcome.Status == 0 {
		pairing = httpwatch.Certain // there is no response to mistake
	}
	switch {
	case pairing == httpwatch.Doubtful:
		return // noteAnswer has counted it
	case x.loss != "":
		t.Owner.CountLoss(x.loss, 1)
		return
	case !c.reader.reserveCopy(t, size):
		t.Owner.CountLoss(CopyDropped, 1)
		return
	}
	x.shared = true
	m := &match{tap: t, header: x.describe(outcome), parts: x.parts, size: size, searched: searched}
	if pairing == httpwatch.Certain {
		c.reader.send(m)
	} else {
		c.held = append(c.held, m)
	}
}

func (x *exchange) describe(outcome httpcatch.Outcome) *carrierv1.Caught {
	header := &carrierv1.Caught{
		Source:          x.conn.Caller.String(),
		Http2:           x.http2,
		Ending:          outcome.Ending,
		RequestComplete: x.requestComplete,
		Start:           x.start.UnixNano(),
		Sent:            int64(x.sent),
		FirstByte:       int64(x.firstByte),
		Total:           int64(outcome.Duration),
	}
	for i, data := range x.parts {
		header.Parts = append(header.Parts, &carrierv1.CaughtPart{Size: x.sizes[i], Kept: int64(len(data))})
	}
	return header
}

// send delivers m in the background.
func (r *Reader) send(m *match) {
	t, ctx := m.tap, r.ctx
	r.startCopy(t, func() error {
		if body := m.header.GetParts()[responseBody]; !m.searched && !t.search(&m.parts, body.GetKept() == body.GetSize()) {
			return nil
		}
		ctx, cancel := context.WithTimeout(ctx, linger)
		defer cancel()
		return t.Owner.Send(ctx, m.header, m.parts[:])
	}, func() { t.bytes.release(m.size) })
}
