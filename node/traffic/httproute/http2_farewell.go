package httproute

import (
	"math/rand/v2"
	"slices"
	"time"

	"golang.org/x/net/http2"

	"trivet/internal/http/h2"
)

// quietTime is the least time without a stream after which a caller is taken to have no request queued. The
// wait is up to twice as long, so that it does not meet the next request of a caller with a fixed pace.
const quietTime = 50 * time.Millisecond

// farewell is the state of an http2Conn that the router wants to end.
//
// A GOAWAY frame makes some callers fail the requests that they have queued, whatever stream it names. So
// the router sends none of its own while the connection is in use, unless it must.
type farewell struct {
	// leaving is set once the connection is to end, and urgent if that cannot wait for a quiet moment.
	leaving, urgent bool
	// toldToLeave is set once the caller has got a GOAWAY frame.
	toldToLeave bool
	// isTimed is set while a timer measures how long the connection has no stream.
	isTimed bool
}

// letGoLocked ends the connection at its next quiet moment.
func (c *http2Conn) letGoLocked() { c.leaving = true }

// lingerLocked handles [Options.Drain].
func (c *http2Conn) lingerLocked() {
	c.letGoLocked()
	if !c.alone && c.opts.OnLinger != nil {
		c.opts.OnLinger()
	}
}

// askToReconnectLocked tells the caller at once to open no more streams.
func (c *http2Conn) askToReconnectLocked() { c.leaving, c.urgent = true, true }

// advanceFarewellLocked must follow every change of the connection's state.
func (c *http2Conn) advanceFarewellLocked() {
	if !c.leaving || !c.greeted || c.unchecked || c.caller.ending != endNotYet {
		return
	}
	if c.urgent && !c.toldToLeave {
		// The highest ID refuses no request that is already on its way (RFC 9113, section 6.8).
		c.sendGoAwayLocked(h2.MaxStream, encodeNumber(uint32(http2.ErrCodeNo)))
	}
	if c.isTimed || len(c.streams)+len(c.appStreams) > 0 {
		return
	}
	last, wait, next := c.lastStream, quietTime+rand.N(quietTime), c.askToReconnectLocked
	if c.toldToLeave {
		wait, next = lingerTimeout, func() { c.closeLocked(http2.ErrCodeNo) }
	}
	c.isTimed = true
	c.updateAfter(wait, func() {
		c.isTimed = false
		if c.lastStream == last && !c.unchecked {
			next()
		}
	})
}

// passGoAwayLocked forwards the application's GOAWAY frame. That must not disown diverted streams, which the
// caller would then send again, so the application's streams among them are refused one by one.
func (c *http2Conn) passGoAwayLocked(f *frame) {
	last := f.Number()
	if c.isMixed() {
		c.sendGoAwayLocked(max(last, c.lastDiverted), f.Payload[4:])
	} else {
		c.lastAllowed, c.toldToLeave = last, true
		c.caller.write(f.raw)
	}
	for id := range c.appStreams {
		if id <= last || id%2 == 0 {
			continue
		}
		delete(c.appStreams, id)
		if id <= c.lastAllowed {
			c.caller.sendReset(id, http2.ErrCodeRefusedStream)
		}
	}
}

// sendGoAwayLocked sends a GOAWAY frame. reason is its error code and debug data.
func (c *http2Conn) sendGoAwayLocked(last uint32, reason []byte) {
	c.lastAllowed, c.toldToLeave = min(last, c.lastAllowed), true
	c.caller.send(http2.FrameGoAway, 0, 0, slices.Concat(encodeNumber(c.lastAllowed), reason))
}

// closeLocked ends the connection in the router's own name.
func (c *http2Conn) closeLocked(code http2.ErrCode) {
	c.sendGoAwayLocked(c.lastStream, encodeNumber(uint32(code)))
	c.caller.finish(endClose)
	c.app.finish(endClose)
}
