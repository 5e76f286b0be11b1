package httproute

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"sync"
	"time"

	"trivet/internal/http/http1"
	"trivet/internal/runtime/panics"
	"trivet/tunnel"
)

// maxPipelined limits the requests of a caller that await a response. Further requests stay unread.
const maxPipelined = 128

// cutShort stands for a head that the caller has not finished before it closed. It is not reported.
const cutShort Event = "cut_short"

var errNotRequest = &http1.Error{Text: "not a request"}

// An exchange is a request that awaits its response.
type exchange struct {
	head, connect, upgrade, close bool
}

func newExchange(req *http1.Request, diverted bool) exchange {
	return exchange{
		head: string(req.Method) == http.MethodHead, connect: string(req.Method) == http.MethodConnect,
		upgrade: req.Upgrade != nil && (!diverted || !mentionsH2C(req.Upgrade)), close: req.Close,
	}
}

// An ending says how an HTTP/1 connection ends.
type ending int

const (
	endNotYet ending = iota
	endClose
	endReset
	endSplice // with the current backend, because of another protocol or of bytes that cannot be parsed
	endHTTP2  // by "Upgrade: h2c"
)

// An http1Conn routes HTTP/1 requests. One goroutine forwards the requests, and one per
// backend the responses. All pending requests are on the same backend, which keeps
// responses in order without passing them between goroutines.
type http1Conn struct {
	*serveState
	ctx context.Context
	req http1.Request
	// headTimed is set while the caller's connection has the deadline for a head.
	headTimed bool
	// requestsEnded is closed when nothing more is read as a request.
	requestsEnded chan struct{}

	mu      sync.Mutex
	changed sync.Cond
	// mu guards the remaining fields.
	backends map[Destination]*backend
	// current is the backend of the latest request, or nil before the first. It changes only
	// while pending is empty.
	current *backend
	// pending holds the requests that await their final response from current, the oldest first.
	pending []exchange
	// admitting is set while a request waits for its turn or a dial, uploading while it
	// is copied, and backlog if another one had already arrived behind it.
	admitting, uploading, backlog bool
	// responding is set while a response is written. closing is set if that is the last.
	responding, closing bool
	// final is set once either side has announced that the default destination will close.
	final bool
	// shared is set once a request has not been diverted.
	shared bool
	// idleCloses is set once the connection must close whenever it becomes idle.
	idleCloses bool
	// ending is set once, by endLocked.
	ending ending
}

func (s *serveState) serveHTTP1(ctx context.Context, early *earlyConn) {
	c := &http1Conn{serveState: s, ctx: ctx, backends: map[Destination]*backend{}, admitting: true, requestsEnded: make(chan struct{})}
	c.changed.L = &c.mu
	stop := context.AfterFunc(ctx, c.abort)
	defer stop()
	if s.opts.CloseIdle != nil {
		defer context.AfterFunc(s.opts.CloseIdle, c.closeWhenIdle)()
	}
	defer panics.Recover(func(err error) {
		s.fail(err)
		early.close()
		c.abort()
		c.closeBackends()
	})
	c.awaitEnd(c.forwardRequests(ctx, early))

	c.closeBackends()
	switch c.ending {
	case endClose:
		s.closeCaller(ctx)
	case endReset:
		tunnel.Drain(ctx, s.caller)
		tunnel.Reset(s.caller)
	case endHTTP2:
		stop()
		b := c.current
		<-b.responsesEnded
		_ = s.caller.SetReadDeadline(time.Time{})
		s.serveHTTP2(ctx, &earlyConn{to: b.to, conn: b.conn, received: b.in.Buffered()}, true)
	default:
		stop() // the splice handles ctx itself
	}
}

// forwardRequests returns the error that ended reading, or nil if the connection is ending.
func (c *http1Conn) forwardRequests(ctx context.Context, early *earlyConn) error {
	defer close(c.requestsEnded)
	limitHead := c.limitHead
	for ; ; early = nil { // admit uses or closes early for the first request
		unread, err := c.readHead(limitHead)
		if err != nil {
			c.req.Reset()
			early.close()
			return err
		}
		d := c.decide(unread)
		b := c.admit(ctx, d, early)
		if b == nil {
			return nil
		}
		err = c.copyRequest(b, d, unread)
		_, malformed := errors.AsType[*http1.Error](err)
		if !d.Diverted && (malformed || isEOF(err)) {
			c.passRest(malformed)
			return nil
		}
		if err != nil || c.endUpload() {
			return err
		}
	}
}

// readHead reads the head of the next request into c.req, and calls beforeRead whenever it needs more input.
// If the head has begun but cannot be routed, unread says why.
func (c *http1Conn) readHead(beforeRead func() error) (unread Event, err error) {
	c.input.beforeRead = beforeRead
	err = c.in.ReadRequest(&c.req)
	c.input.beforeRead = nil
	wasTimed := c.clearHeadDeadline()
	_, malformed := errors.AsType[*http1.Error](err)
	switch {
	case wasTimed && errors.Is(err, os.ErrDeadlineExceeded):
		return PassedSlow, nil
	case errors.Is(err, http1.ErrTooLarge):
		return PassedLong, nil
	case malformed:
		return PassedUnparsed, nil
	case wasTimed && isEOF(err):
		return cutShort, nil
	}
	return "", err
}

// decide routes c.req. A head that is unread goes to the default destination, which has its own limits and leniency.
func (c *http1Conn) decide(unread Event) Decision {
	if unread != "" {
		c.req = http1.Request{BodyLength: http1.Chunked} // not yet known
		return Decision{To: c.router.Default()}
	}
	defer c.req.DropFields()
	return c.router.Route(&c.req)
}

// passRest splices the connection to the default destination, which has the current request.
func (c *http1Conn) passRest(isUnparsed bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.spliceLocked(isUnparsed)
}

// endUpload records that the whole request has been forwarded, and reports whether the connection is ending.
func (c *http1Conn) endUpload() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.uploading = false
	c.input.arrived.Store(false) // from here on, it stands for the next request
	return c.ending != endNotYet
}

// limitHead starts the deadline of a head that has begun but is incomplete. It fails if the input cannot become a head.
func (c *http1Conn) limitHead() error {
	input := c.in.Buffered()
	if len(bytes.TrimLeft(input, "\r\n")) == 0 {
		// Empty lines between requests do not begin a head.
		c.input.arrived.Store(false)
		return nil
	}
	if isRequest, certain := http1.Detect(input); certain && !isRequest {
		return errNotRequest
	}
	if !c.headTimed {
		c.headTimed = true
		c.setReadDeadline(time.Now().Add(HeadTimeout))
	}
	return nil
}

// clearHeadDeadline reports whether the deadline in effect was that of limitHead.
func (c *http1Conn) clearHeadDeadline() bool {
	if !c.headTimed {
		return false
	}
	c.headTimed = false
	return c.setReadDeadline(time.Time{})
}

// setReadDeadline returns false if the connection is ending, which has its own deadline.
func (c *http1Conn) setReadDeadline(t time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.ending == endNotYet && c.caller.SetReadDeadline(t) == nil
}

// admit waits until the request may be sent, adds it to the pending requests and returns
// its backend. If the connection is ending, it returns nil.
func (c *http1Conn) admit(ctx context.Context, d Decision, early *earlyConn) *backend {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.admitting = true
	for c.ending == endNotYet && !c.canSendLocked(d.To) {
		c.changed.Wait()
	}
	if c.final && c.ending == endNotYet && (c.current.to != d.To || d.Diverted) {
		c.closeAfterResponseLocked() // the caller expects no more responses
	}
	if c.ending != endNotYet {
		early.close()
		return nil
	}
	// A pipelined request follows the pending requests, which keeps the responses in order.
	if len(c.pending) == 0 && !c.final && (c.current == nil || c.current.to != d.To || !c.mayReuseLocked(c.current)) {
		c.switchBackendLocked(ctx, d, early)
	}
	req := &c.req
	c.pending = append(c.pending, newExchange(req, d.Diverted))
	c.current.diverted, c.shared = d.Diverted, c.shared || !d.Diverted
	c.admitting, c.uploading = false, true
	// Buffered bytes beyond this request's body belong to the next request.
	c.backlog = req.BodyLength >= 0 && int64(len(c.in.Buffered())-len(req.Raw)) > req.BodyLength
	if c.ending != endNotYet {
		return nil // the connection ended during the dial
	}
	return c.current
}

// canSendLocked reports whether a request for to may be sent now.
func (c *http1Conn) canSendLocked(to Destination) bool {
	if c.closing {
		return false // the response being written is the last
	}
	if len(c.pending) == 0 {
		return true
	}
	// Responses stay in order only if all pending requests use the same backend.
	return len(c.pending) < maxPipelined && c.current.to == to && c.current.isUsable() && !c.maySwitchLocked()
}

// maySwitchLocked reports whether a pending request asks for another protocol.
func (c *http1Conn) maySwitchLocked() bool {
	n := len(c.pending)
	return n > 0 && (c.pending[n-1].upgrade || c.pending[n-1].connect)
}

// mayReuseLocked reports whether an idle backend should get the next request.
func (c *http1Conn) mayReuseLocked(b *backend) bool {
	expiring := !b.diverted && !b.idleSince.IsZero() && c.opts.IdleTimeout.isNear(time.Since(b.idleSince))
	return !expiring && b.isReusable()
}

// switchBackendLocked sets c.current. It releases the mutex to dial.
func (c *http1Conn) switchBackendLocked(ctx context.Context, d Decision, early *earlyConn) {
	for to, b := range c.backends {
		if !b.isUsable() || (to == d.To && !c.mayReuseLocked(b)) {
			b.dropped = true
			_ = b.conn.Close()
			delete(c.backends, to)
		}
	}
	c.current = c.backends[d.To]
	if c.current != nil {
		return
	}
	b := &backend{to: d.To, private: d.Private, responsesEnded: make(chan struct{})}
	runUnlocked(&c.mu, func() {
		b.conn = c.dial(ctx, d.To, early)
		b.rw, b.in = newSocketIO(b.conn, new(inputFlag)), http1.NewReader(b)
	})
	c.current, c.backends[d.To] = b, b
	c.workers.Go(func() { c.forwardResponses(b) })
}

// dial represents a failure as a connection that was reset, which needs the same handling.
func (c *http1Conn) dial(ctx context.Context, to Destination, early *earlyConn) net.Conn {
	if early != nil && early.to == to && early.isUnused() {
		return early.conn
	}
	early.close()
	conn, err := c.router.Dial(ctx, to)
	if err != nil {
		near, far := tunnel.Pipe()
		tunnel.Reset(far)
		return near
	}
	return conn
}

// copyLongHead forwards the head of a request that was admitted without being parsed.
func (c *http1Conn) copyLongHead(b *backend) error {
	if err := c.in.CopyLongHead(b, &c.req); err != nil {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if n := len(c.pending); n > 0 { // the server may have refused it already
		c.pending[n-1] = newExchange(&c.req, false)
	}
	return nil
}

// copyRequest forwards c.req with its body to b.
func (c *http1Conn) copyRequest(b *backend, d Decision, unread Event) error {
	switch unread {
	case PassedUnparsed:
		return errNotRequest
	case cutShort:
		return io.ErrUnexpectedEOF
	case PassedLong, PassedSlow:
		c.router.Observe(unread)
		if err := c.copyLongHead(b); err != nil {
			return err
		}
	}
	if d.Diverted && mentionsH2C(c.req.Upgrade) {
		// The connection must not move to a protocol that the default destination may not speak.
		_, _ = b.Write(c.req.Replace("upgrade", ""))
		c.in.SkipHead()
	}
	return c.in.CopyMessage(b, c.req.BodyLength)
}

func mentionsH2C(upgrade []byte) bool {
	return len(upgrade) > 0 && bytes.Contains(bytes.ToLower(upgrade), []byte("h2c"))
}

// awaitEnd handles the error that ended the requests. It returns once c.ending is set.
func (c *http1Conn) awaitEnd(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	malformed, isMalformed := errors.AsType[*http1.Error](err)
	switch {
	case c.ending != endNotYet:
		// The ending has interrupted the read, so err means nothing.
	case isMalformed:
		c.refuseLocked(malformed)
	case isEOF(err):
		if len(c.pending) > 0 {
			_ = tunnel.CloseWrite(c.current.conn)
		}
		c.awaitResponsesLocked(0)
		c.endLocked(endClose)
	default:
		c.endLocked(endReset)
	}
}

// awaitResponsesLocked waits until at most remaining requests are pending, or the connection ends.
func (c *http1Conn) awaitResponsesLocked(remaining int) {
	for len(c.pending) > remaining && c.ending == endNotYet {
		c.changed.Wait()
	}
}

// refuseLocked answers a diverted request whose body is malformed, after the requests before it. Its destination
// cannot get the rest of the connection, which may hold the requests of others.
func (c *http1Conn) refuseLocked(cause *http1.Error) {
	c.awaitResponsesLocked(1)
	if c.ending != endNotYet {
		return
	}
	c.router.Observe(BadRequest)
	tunnel.Reset(c.current.conn) // the truncated request must not seem to end cleanly
	if c.responding {
		// An error cannot be inserted into a response that has begun.
		c.endLocked(endReset)
		return
	}
	c.endLocked(endClose)
	// Unless the destination has already answered this request, the router does.
	if len(c.pending) == 1 {
		_ = c.caller.SetWriteDeadline(time.Now().Add(lingerTimeout))
		c.writeError(cause.Status, cause.Text, exchange{close: true})
	}
}

func (c *http1Conn) writeError(status int, text string, ex exchange) {
	body, connection := "trivet: "+text+"\n", "keep-alive"
	length := len(body)
	if ex.head {
		body = ""
	}
	if ex.close {
		connection = "close"
	}
	// The next read detects a broken connection.
	_, _ = fmt.Fprintf(c.caller, "HTTP/1.1 %d %s\r\nCache-Control: no-store\r\nContent-Type: text/plain\r\n"+
		"Content-Length: %d\r\nConnection: %s\r\n\r\n%s",
		status, http.StatusText(status), length, connection, body)
}

// endLocked sets the ending, unless there is one, and makes forwardRequests return.
func (c *http1Conn) endLocked(e ending) {
	if c.ending != endNotYet {
		return
	}
	c.ending = e
	c.changed.Broadcast()
	deadline := time.Now()
	switch {
	case !c.uploading, e == endSplice:
		// Only the wait for input has to be interrupted.
	case e == endClose && !c.current.diverted:
		return // a server may respond first and read the request afterwards
	case e == endClose:
		// So may a developer's program, but it cannot hold the caller up for long.
		deadline = deadline.Add(tunnel.DrainTimeout)
		_ = c.current.conn.SetWriteDeadline(deadline)
	case e == endReset:
		tunnel.Reset(c.current.conn)
	default:
		return // HTTP/2 starts after the request
	}
	_ = c.caller.SetReadDeadline(deadline)
}

func (c *http1Conn) closeWhenIdle() {
	defer panics.Recover(c.fail)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.idleCloses = true
	c.closeIfIdleLocked()
}

func (c *http1Conn) closeIfIdleLocked() {
	if len(c.pending) == 0 && !c.backlog && !c.hasNextRequestLocked() {
		c.endLocked(endClose)
	}
}

// hasNextRequestLocked reports whether a request has begun to arrive and is not yet pending. A
// close would lose it, however long it has waited for this process to be scheduled.
func (c *http1Conn) hasNextRequestLocked() bool {
	if c.admitting {
		return true
	}
	c.input.arrived.mu.Lock()
	defer c.input.arrived.mu.Unlock()
	unread, _ := peek(c.caller)
	// During an upload, the flag stands for the last request.
	return unread || (c.input.arrived.Load() && !c.uploading)
}

// abort closes the connection at once, with a reset unless it is idle.
func (c *http1Conn) abort() {
	defer panics.Recover(c.fail)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closeIfIdleLocked()
	if c.ending == endClose {
		c.closeCleanly()
	} else {
		tunnel.Reset(c.caller)
	}
	c.endLocked(endReset)
	if c.uploading {
		tunnel.Reset(c.current.conn)
	}
}

// closeBackends closes all backends except one that has switched protocols.
func (c *http1Conn) closeBackends() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, b := range c.backends {
		switch {
		case b != c.current || c.ending == endClose:
			_ = b.conn.Close()
		case c.ending == endReset:
			tunnel.Reset(b.conn)
		}
	}
	clear(c.backends) // a connection that has switched protocols must not keep their buffers
}
