package httproute

import (
	"errors"
	"io"
	"net/http"
	"time"

	"trivet/internal/fairshare"
	"trivet/tunnel"
)

// What the parts of an HTTP/2 connection cost, in bytes. Flow-control windows are charged only
// while they can fill up.
const (
	// connMemory is for the buffers, tables and goroutines of one connection, to either side.
	connMemory = 128 << 10
	// streamMemory is for a stream's goroutines and buffers, without its head.
	streamMemory = 48 << 10
	// uploadMemory is for a request body that exceeds one frame.
	uploadMemory = uploadWindow + maxReplay
	// fieldMemory is for a field of a head, without its text.
	fieldMemory = 64
	// openHeadMemory is for a head of several frames, until the last has arrived.
	openHeadMemory = 3 * maxHeaderBytes
)

const (
	// maxHeaderBytes limits a head. It is the default of Go servers; others allow less.
	maxHeaderBytes = 1 << 20
	// maxUnanswered is how many bytes are read from a caller whose own reading has stalled.
	maxUnanswered = 32 << 10
	// noticeGrace is how long after the shutdown notice new streams are still served.
	noticeGrace = 3 * time.Second
)

var errNoMemory = errors.New("connection has used up its share of memory")

// admitHTTP2 reports whether the account can pay for an HTTP/2 connection, which serveHTTP2
// then returns to it.
func (s *session) admitHTTP2() bool {
	ok := s.opts.Account.Take(fairshare.Bytes(connMemory), fairshare.Normal)
	if !ok {
		s.router.Observe(PassedLimit)
	}
	return ok
}

// take charges the account for work that the caller has already sent. Beyond its normal share,
// the caller is asked to move to a new connection, which can go around the router.
func (c *http2Conn) take(cost fairshare.Cost) bool {
	if c.opts.Account.Take(cost, fairshare.Normal) {
		return true
	}
	c.requestReconnect()
	if c.opts.Account.Take(cost, fairshare.Urgent) {
		return true
	}
	c.router.Observe(Overloaded)
	return false
}

func (c *http2Conn) spend(work time.Duration) {
	if c.opts.Account.Spend(work) {
		c.requestReconnect()
	}
}

// measureHead returns the bytes of text in the head of r, and the number of its fields.
func measureHead(r *http.Request) (size, fields int) {
	size = len(r.RequestURI) + len(r.Host)
	for name, values := range r.Header {
		for _, value := range values {
			size += len(name) + len(value)
		}
		fields += len(values)
	}
	return size, fields
}

// admitStream pays for the stream of w. If it succeeds, the handler must call finish before it
// returns.
func (c *http2Conn) admitStream(w http.ResponseWriter, headSize, fields int) (finish func(), ok bool) {
	cost := fairshare.Bytes(streamMemory + headSize + fields*fieldMemory)
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.pools == nil || c.refusing.Load() || !c.retainLocked(headSize) || !c.take(cost) {
		c.refused++
		if c.refused > maxStreams {
			tunnel.Reset(c.caller) // it ignores the shutdown notice
		}
		return nil, false
	}
	c.workers.Add(1)
	return func() { go c.releaseStream(w.(interface{ CloseNotify() <-chan bool }).CloseNotify(), cost) }, true
}

// releaseStream waits for the stream, which outlives its handler and its context if the caller
// does not read the response.
func (c *http2Conn) releaseStream(closed <-chan bool, cost fairshare.Cost) {
	defer c.workers.Done()
	c.writing.Add(1)
	<-closed
	c.writing.Add(-1)
	c.stalled.Store(false)
	c.opts.Account.Give(cost)
}

// retainLocked pays for the buffers of the header compression, which keep the size of the
// largest head for as long as the connection lasts.
func (c *http2Conn) retainLocked(headSize int) bool {
	more := 4*(headSize-maxFrameSize) - c.retained
	if more <= 0 {
		return true
	}
	ok := c.take(fairshare.Bytes(more))
	if ok {
		c.retained += more
	}
	return ok
}

// A responseWriter pays for the window of a response while the caller keeps it waiting,
// because the destination fills that window meanwhile.
type responseWriter struct {
	http.ResponseWriter
	conn   *http2Conn
	window fairshare.Cost
}

// send writes p, and optionally flushes. It aborts the handler if it fails.
func (w responseWriter) send(p []byte, flush bool) {
	c := w.conn
	if !c.take(w.window) {
		panic(http.ErrAbortHandler)
	}
	defer c.opts.Account.Give(w.window)
	c.writing.Add(1)
	defer c.writing.Add(-1)
	if len(p) > 0 {
		if _, err := w.Write(p); err != nil {
			panic(http.ErrAbortHandler)
		}
	}
	if flush {
		w.ResponseWriter.(http.Flusher).Flush()
	}
	c.stalled.Store(false)
}

// endIfStalled resets a connection on which responses are waiting and none has advanced since
// the last call. The default destination's own timeout would be stuck behind them.
func (c *http2Conn) endIfStalled() {
	waiting := c.writing.Load() > 0
	if c.stalled.Swap(waiting) && waiting {
		c.router.Observe(Stalled)
		tunnel.Reset(c.caller)
	}
}

// A frameMeter reads the caller's frames for package net/http, and pays for those that cost
// memory or time without reaching a handler.
type frameMeter struct {
	src    io.Reader
	conn   *http2Conn
	frames frameTracker
	// openHead counts the bytes of a head that has several frames and is incomplete, or is 0.
	// The http2Conn's mutex guards writes.
	openHead int
	// unanswered counts the bytes read while the output was stalled.
	unanswered int
}

func (m *frameMeter) Read(p []byte) (int, error) {
	// Replies, such as those to pings, would pile up for a caller that does not read.
	if !m.conn.wire.isFull() {
		m.unanswered = 0
	} else if m.unanswered > maxUnanswered {
		m.conn.wire.awaitProgress()
		m.unanswered = 0
	}
	n, err := m.src.Read(p)
	m.unanswered += n
	m.frames.count, m.frames.headBytes = 0, 0
	m.frames.advance(p[:n])
	if !m.payForHead(n) {
		return 0, errNoMemory
	}
	m.conn.spend(time.Duration(m.frames.count)*frameWork + time.Duration(m.frames.headBytes)*compressedByteWork)
	return n, err
}

// payForHead accounts for n more bytes of input.
func (m *frameMeter) payForHead(n int) bool {
	c, isOpen := m.conn, m.frames.isInLongHead()
	if !isOpen && m.openHead == 0 {
		return true
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.pools == nil:
		return false // releaseHeads has settled the account
	case !isOpen:
		size := m.openHead + n
		m.openHead = 0
		c.opts.Account.Give(fairshare.Bytes(openHeadMemory))
		return c.retainLocked(size)
	case m.openHead == 0 && !c.take(fairshare.Bytes(openHeadMemory)):
		return false
	}
	m.openHead += max(n, 1)
	return true
}

// releaseHeads returns the memory for heads after the connection has ended.
func (m *frameMeter) releaseHeads() {
	c := m.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	c.opts.Account.Give(fairshare.Bytes(c.retained + min(m.openHead, 1)*openHeadMemory))
}
