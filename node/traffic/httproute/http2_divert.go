package httproute

import (
	"bytes"
	"math"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"trivet/internal/http/h2"
	"trivet/internal/http/http1"
)

// Limits of the diverted streams of one caller's connection. A request beyond them gets status 503.
const (
	maxDivertedStreams = 4096
	// maxQueued bounds the bytes that wait in these streams. Flow control cannot, because the caller's
	// streams have the windows that the application has chosen.
	maxQueued = 64 << 20
	// queuedOverhead is about the bytes that a queued frame takes besides its payload.
	queuedOverhead = 64
)

const grpcUnavailable = "14"

// diversions is the state of an http2Conn's streams that do not go to the application.
type diversions struct {
	streams map[uint32]*stream
	// busy holds the streams that have frames queued, the oldest first.
	busy  []*stream
	links map[Destination]*link
	// lastDiverted is the newest such stream, or 0.
	lastDiverted uint32
	queued       int
	// explainsPing is set if the caller has got a diverted response since its last ping.
	explainsPing bool
	// lastDuration is how long the latest stream that has ended was with its destination.
	lastDuration time.Duration
	// isWatched is set while a timer is due to look for crowding.
	isWatched bool

	request http1.Request
	text    []byte // of request
}

func (d *diversions) isMixed() bool { return d.lastDiverted != 0 }

// A stream is a diverted stream.
type stream struct {
	id     uint32
	opened time.Time
	// link is nil once the destination is done with the stream. started is set once it has heard of it.
	link              *link
	started           bool
	request, response flow
	isBusy            bool
	isHEAD, isGRPC    bool
	// answered is set once a final response is queued, and isReset once a reset is.
	answered, isReset bool
}

// A flow is one direction of a diverted stream.
type flow struct {
	queue []queuedFrame
	// credit is what the receiver's window has grown by since the stream began. It can be negative.
	credit int
	// ended is set once the last frame is queued.
	ended bool
}

type queuedFrame struct {
	kind    http2.FrameType
	flags   http2.Flags
	payload []byte
}

func (f *flow) isDone() bool { return f.ended && len(f.queue) == 0 }

// route decides about the request that f opens.
func (c *http2Conn) route(f *frame) Decision {
	if n := len(f.fields); n > http1.MaxFields || fieldListSize(f.fields)-n*h2.FieldOverhead > http1.MaxHead {
		c.router.Observe(PassedLong)
		return Decision{To: c.router.Default()}
	}
	const keptText = 4 << 10
	req, text := &c.request, c.text[:0]
	store := func(s string) []byte {
		text = append(text, s...)
		return text[len(text)-len(s):]
	}
	for _, field := range f.fields {
		req.AddHTTP2Field(http1.Field{Name: store(field.Name), Value: store(field.Value)})
	}
	if cap(text) <= keptText {
		c.text = text
	}
	defer req.Reset()
	return c.router.Route(req)
}

func fieldListSize(fields []hpack.HeaderField) (size int) {
	for _, field := range fields {
		size += int(field.Size())
	}
	return size
}

// divertLocked starts the stream that f opens.
func (c *http2Conn) divertLocked(f *frame, d Decision) {
	if c.streams == nil {
		c.streams, c.links = map[uint32]*stream{}, map[Destination]*link{}
	}
	c.lastDiverted = f.Stream
	c.awaitGreetingLocked()
	if !d.Diverted && c.router.IsApplication(d.To) {
		c.letGoLocked() // a new connection would be the application's own
	}
	switch {
	case c.caller.ending != endNotYet: // the connection has ended during the wait
		return
	case len(f.Payload) > 0 && f.Number() == f.Stream: // it depends on itself
		c.caller.sendReset(f.Stream, http2.ErrCodeProtocol)
		return
	case len(c.streams) >= min(c.app.maxStreams, 2*maxDivertedStreams): // the latter if the caller does not read its refusals
		c.caller.sendReset(f.Stream, http2.ErrCodeRefusedStream)
		return
	}
	mediaType, _, _ := strings.Cut(f.field("content-type"), "+")
	s := &stream{id: f.Stream, opened: time.Now(), isHEAD: f.field(":method") == http.MethodHead, isGRPC: mediaType == "application/grpc"}
	s.request.ended = f.EndsStream()
	isCrowded := c.isCrowded()
	c.streams[s.id] = s
	if isCrowded {
		c.refuseLocked(s, Crowded)
		return
	}
	if len(c.streams) > maxDivertedStreams || c.memoryLevel() == MemoryExhausted {
		c.refuseLocked(s, Overloaded)
		return
	}
	s.link = c.linkLocked(d)
	s.link.streams++
	c.queueLocked(s, &s.request, f.Type, f.Flags, h2.EncodeFields(nil, f.fields))
	if !s.request.ended {
		c.caller.sendCredit(s.id, defaultWindow-c.app.streamWindow) // the application may start its streams with none
	}
	c.limitQueuedLocked(s)
}

// divertedFromCallerLocked handles a frame of a stream that is diverted or closed.
func (c *http2Conn) divertedFromCallerLocked(f *frame) {
	if f.Type == http2.FrameData {
		// The connection's window is the application's, and a breakpoint must not use it up.
		c.caller.sendCredit(0, f.Length)
	}
	s := c.streams[f.Stream]
	switch {
	case f.Type == http2.FrameHeaders && f.field(":method") != "" && (s == nil || s.request.ended):
		c.closeLocked(http2.ErrCodeProtocol) // a new request with an old ID
	case s == nil && f.Type == http2.FrameData:
		c.caller.sendReset(f.Stream, http2.ErrCodeStreamClosed)
	case s == nil:
	case f.Type == http2.FrameRSTStream:
		c.removeLocked(s, http2.ErrCode(f.Number()))
	case f.Type == http2.FrameWindowUpdate:
		c.creditResponseLocked(s, int(f.Number()))
	case f.Type != http2.FrameData && f.Type != http2.FrameHeaders:
	case s.request.ended:
		c.abortStreamLocked(s, http2.ErrCodeStreamClosed)
	case s.link == nil:
		s.request.ended = f.EndsStream()
	case f.Type == http2.FrameHeaders:
		c.queueLocked(s, &s.request, f.Type, f.Flags, h2.EncodeFields(nil, f.fields))
		c.limitQueuedLocked(s)
	default:
		c.caller.sendCredit(s.id, f.Length-len(f.Payload))
		c.queueLocked(s, &s.request, f.Type, f.Flags, bytes.Clone(f.Payload))
		c.limitQueuedLocked(s)
	}
}

func (c *http2Conn) creditResponseLocked(s *stream, n int) {
	s.response.credit += n
	switch {
	case n == 0:
		c.abortStreamLocked(s, http2.ErrCodeProtocol)
	case c.caller.streamWindow+s.response.credit > maxWindow:
		c.abortStreamLocked(s, http2.ErrCodeFlowControl)
	}
}

// abortStreamLocked resets s at once.
func (c *http2Conn) abortStreamLocked(s *stream, code http2.ErrCode) {
	c.caller.sendReset(s.id, code)
	c.removeLocked(s, http2.ErrCodeCancel)
}

// queueLocked adds a frame to a flow of s, and keeps payload.
func (c *http2Conn) queueLocked(s *stream, to *flow, kind http2.FrameType, flags http2.Flags, payload []byte) {
	flags &= http2.FlagDataEndStream
	to.queue = append(to.queue, queuedFrame{kind, flags, payload})
	to.ended = to.ended || flags != 0 || kind == http2.FrameRSTStream
	c.queued += len(payload) + queuedOverhead
	if !s.isBusy {
		s.isBusy, c.busy = true, append(c.busy, s)
	}
}

func (c *http2Conn) discardLocked(f *flow) {
	for _, q := range f.queue {
		c.queued -= len(q.payload) + queuedOverhead
	}
	f.queue = nil
}

// limitQueuedLocked ends s, which has just queued a frame, if that was one too many.
func (c *http2Conn) limitQueuedLocked(s *stream) {
	if c.queued > maxQueued || (c.queued > maxUnsent && c.memoryLevel() == MemoryExhausted) {
		c.refuseLocked(s, Overloaded)
	}
}

func (c *http2Conn) refuseLocked(s *stream, cause Event) {
	c.router.Observe(cause)
	c.failLocked(s, http.StatusServiceUnavailable, "too many requests are waiting for the intercepting process")
}

// failLocked ends s in the router's own name. gRPC maps the statuses 502 and 503 to Unavailable.
func (c *http2Conn) failLocked(s *stream, status int, text string) {
	c.detachLocked(s, http2.ErrCodeCancel)
	text = "trivet: " + text
	respond := func(flags http2.Flags, fields ...hpack.HeaderField) {
		c.queueLocked(s, &s.response, http2.FrameHeaders, flags, h2.EncodeFields(nil, fields))
	}
	switch {
	case s.response.ended:
	case !s.answered:
		respond(0, hpack.HeaderField{Name: ":status", Value: strconv.Itoa(status)},
			hpack.HeaderField{Name: "cache-control", Value: "no-store"}, hpack.HeaderField{Name: "content-type", Value: "text/plain"})
		body := []byte(text + "\n")
		if s.isHEAD {
			body = nil
		}
		c.queueLocked(s, &s.response, http2.FrameData, http2.FlagDataEndStream, body)
	case s.isGRPC:
		respond(http2.FlagHeadersEndStream,
			hpack.HeaderField{Name: "grpc-status", Value: grpcUnavailable}, hpack.HeaderField{Name: "grpc-message", Value: text})
	default:
		c.resetLocked(s, http2.ErrCodeInternal)
	}
	c.removeIfDoneLocked(s)
}

// resetLocked resets s after the response so far. The destination must be done with it.
func (c *http2Conn) resetLocked(s *stream, code http2.ErrCode) {
	c.queueLocked(s, &s.response, http2.FrameRSTStream, 0, encodeNumber(uint32(code)))
	s.isReset = true
}

// detachLocked ends the destination's part in s, with the given code if it has the stream open.
func (c *http2Conn) detachLocked(s *stream, code http2.ErrCode) {
	l := s.link
	if l == nil {
		return
	}
	if s.started && (!s.request.isDone() || !s.response.ended) {
		l.sendReset(s.id, code)
	}
	c.releaseLocked(s)
}

// releaseLocked takes s from its link.
func (c *http2Conn) releaseLocked(s *stream) {
	l := s.link
	c.discardLocked(&s.request)
	s.link, c.lastDuration = nil, time.Since(s.opened)
	l.streams--
	if s.started {
		l.started--
	}
	if l.streams == 0 && c.links[l.to] != l {
		l.close()
	}
}

func (c *http2Conn) removeLocked(s *stream, code http2.ErrCode) {
	c.detachLocked(s, code)
	c.discardLocked(&s.response)
	delete(c.streams, s.id)
}

func (c *http2Conn) removeIfDoneLocked(s *stream) {
	switch {
	case !s.response.isDone() || c.streams[s.id] == nil:
	case s.request.isDone(), s.isReset:
		c.removeLocked(s, http2.ErrCodeNo)
	case s.link == nil:
		c.abortStreamLocked(s, http2.ErrCodeNo) // nobody wants the rest of the request
	}
}

// endDiversionsLocked resets all diverted streams, and closes their links.
func (c *http2Conn) endDiversionsLocked() {
	for _, s := range c.streams {
		c.abortStreamLocked(s, http2.ErrCodeInternal)
	}
	for _, l := range c.links {
		c.retireLocked(l)
	}
}

// pumpLocked sends the queued frames that their receivers have room for, and acts on the streams that remain.
func (c *http2Conn) pumpLocked() {
	for again := len(c.busy) > 0; again; {
		open := len(c.streams)
		for _, s := range c.busy {
			c.pumpRequestLocked(s)
		}
		c.busy = slices.DeleteFunc(c.busy, c.pumpResponseLocked)
		again = len(c.streams) < open // a stream may have waited for the end of another
	}
	c.watchCrowdingLocked()
	c.advanceFarewellLocked()
}

func (c *http2Conn) pumpRequestLocked(s *stream) {
	l := s.link
	if l == nil || l.isFull() {
		return
	}
	if !s.started {
		// Streams must start in the order of their IDs. They do, because c.busy has that order for
		// them, and nothing in a round of pumpLocked lets one pass where an earlier one has stopped.
		if !l.hasSettings || l.started >= l.maxStreams {
			return
		}
		s.started = true
		l.started++
	}
	n := c.sendQueuedLocked(l.http2Peer, s.id, &s.request, math.MaxInt32)
	if !s.request.ended {
		c.caller.sendCredit(s.id, n)
	}
}

// pumpResponseLocked reports whether s has nothing left to send.
func (c *http2Conn) pumpResponseLocked(s *stream) (isIdle bool) {
	limit := math.MaxInt32
	if c.appWaits {
		limit = 0
	}
	before := c.caller.unsent()
	n := c.sendQueuedLocked(c.caller, s.id, &s.response, limit)
	c.debt += n
	c.explainsPing = c.explainsPing || c.caller.unsent() > before
	if s.link != nil && !s.response.ended {
		s.link.sendCredit(s.id, n)
	}
	c.removeIfDoneLocked(s)
	s.isBusy = len(s.request.queue)+len(s.response.queue) > 0
	return !s.isBusy
}

// sendQueuedLocked sends frames of f, none with more than limit bytes of data, and returns the bytes of data.
func (c *http2Conn) sendQueuedLocked(to *http2Peer, id uint32, f *flow, limit int) (sent int) {
	for len(f.queue) > 0 && !to.isFull() {
		q := &f.queue[0]
		n := len(q.payload)
		switch q.kind {
		case http2.FrameData:
			n = to.sendData(q.flags, id, q.payload, min(limit, to.streamWindow+f.credit))
			sent, f.credit = sent+n, f.credit-n
		case http2.FrameHeaders:
			to.sendBlock(q.kind, q.flags, id, q.payload)
		default:
			to.send(q.kind, 0, id, q.payload)
		}
		q.payload, c.queued = q.payload[n:], c.queued-n
		if len(q.payload) == 0 {
			q.payload, f.queue, c.queued = nil, f.queue[1:], c.queued-queuedOverhead
		} else if n == 0 {
			break
		}
	}
	return sent
}
