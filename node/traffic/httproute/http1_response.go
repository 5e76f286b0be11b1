package httproute

import (
	"errors"
	"io"
	"net"
	"net/http"
	"slices"
	"time"

	"trivet/internal/http/http1"
	"trivet/internal/runtime/panics"
	"trivet/internal/runtime/progress"
	"trivet/tunnel"
)

// explainBadGateway returns the text of a 502 response. A node cannot tell why a diverted request failed.
func explainBadGateway(diverted bool) string {
	if diverted {
		return "an intercept took this request, but it has ended or lost its connection, nothing is listening on its local port, " +
			"or the program there sent no valid response"
	}
	return "the application sent no valid response"
}

var (
	errUnrequestedSwitch = &http1.Error{Text: "protocol switch that was not requested"}
	errAmbiguousResponse = &http1.Error{Text: "response with ambiguous framing"}
)

// A backend is one HTTP/1 connection from the router to a destination.
type backend struct {
	to    Destination
	conn  net.Conn
	rw    io.ReadWriter // of conn
	guard tunnel.ResetGuard
	in    *http1.Reader
	resp  http1.Response
	// responsesEnded is closed when nothing more is read as a response.
	responsesEnded chan struct{}
	// private is [Decision.Private].
	private bool
	// failedAt is when a write first failed. It belongs to the goroutine that forwards the requests.
	failedAt time.Time

	// The http1Conn's mutex guards the remaining fields.
	diverted  bool      // as in the decision about its latest request
	dropped   bool      // the router has closed conn, and the caller's connection goes on
	spent     bool      // the server has announced its close, and the caller's connection goes on
	idleSince time.Time // the end of its latest response, or zero
}

func (b *backend) isUsable() bool { return !b.dropped && !b.spent && !isStale(b.conn) }

// isReusable reports whether an idle backend can take a request. It asks the kernel, because
// forwardResponses may not have run since the server closed the connection.
func (b *backend) isReusable() bool {
	data, ended := peek(b.conn)
	return !data && !ended && b.isUsable()
}

func (b *backend) Read(p []byte) (int, error) {
	n, err := b.rw.Read(p)
	return n, b.guard.ReadError(b.conn, err)
}

// Write discards data after a failure. The connection may still hold a response, which
// the caller may not read until it has sent its request. But a caller that goes on for long
// must learn that the default destination has gone.
func (b *backend) Write(p []byte) (int, error) {
	_, err := b.guard.Write(func() (int, error) { return b.rw.Write(p) })
	switch {
	case err == nil, b.diverted:
	case b.failedAt.IsZero():
		b.failedAt = time.Now()
	case time.Since(b.failedAt) > tunnel.DrainTimeout:
		return 0, err
	}
	return len(p), nil
}

// checkResponse returns an error if b.resp is not a valid response for ex. A diverted
// request must not be able to supply the responses to a caller's other requests.
func (b *backend) checkResponse(ex exchange) error {
	switch {
	case b.resp.Status == http.StatusSwitchingProtocols && (!ex.upgrade || (b.diverted && mentionsH2C(b.resp.Upgrade))):
		return errUnrequestedSwitch
	case b.resp.Ambiguous:
		return errAmbiguousResponse
	}
	return nil
}

// forwardResponses copies the responses of a backend until it is dropped or the connection ends.
func (c *http1Conn) forwardResponses(b *backend) {
	defer close(b.responsesEnded)
	defer panics.Recover(c.fail)
	for more := true; more; {
		err := b.in.ReadResponse(&b.resp)
		b.resp.DropFields()
		more = c.handleResponse(b, err)
	}
}

// handleResponse acts on b.resp, or on the error of reading it, and reports whether b stays in use.
func (c *http1Conn) handleResponse(b *backend, err error) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	expected := b == c.current && len(c.pending) > 0
	if err == nil && expected {
		err = b.checkResponse(c.pending[0])
	}
	closedWhileIdle := !expected && !b.dropped && !b.diverted && !b.idleSince.IsZero() && c.ending == endNotYet
	if closedWhileIdle {
		c.opts.IdleTimeout.observe(b.idleSince, time.Now())
	}
	switch {
	case b.dropped || c.ending != endNotYet:
		// Another goroutine has already dealt with this backend.
	case err == nil && expected:
		c.copyResponseLocked(b)
	case b == c.current && !b.diverted && (expected || c.final || !c.mayReplaceLocked(b, err)):
		// The caller sees the same as it would without the router.
		c.mirrorEndLocked(b, err)
	default:
		// Other backends must not be able to end the caller's connection.
		c.dropLocked(b)
	}
	return !b.dropped && c.ending == endNotYet
}

// mayReplaceLocked reports whether the caller's connection should outlast an idle backend, from which a read has returned err.
func (c *http1Conn) mayReplaceLocked(b *backend, err error) bool {
	_, malformed := errors.AsType[*http1.Error](err)
	switch {
	case malformed, err == nil && b.resp.Status != http.StatusRequestTimeout:
		return false // it has not ended, but says more than was asked
	case err != nil && !isEOF(err) && !c.router.IsApplication(b.to):
		return true // the tunnel has ended
	}
	// A request that has reached the router before the close is not lost to it.
	return c.hasNextRequestLocked()
}

// respondLocked calls write, which answers the caller, without the mutex.
func (c *http1Conn) respondLocked(write func()) {
	c.responding = true
	runUnlocked(&c.mu, write)
	c.responding = false
}

// copyResponseLocked forwards b.resp, which answers the oldest pending request, with its body.
func (c *http1Conn) copyResponseLocked(b *backend) {
	ex, resp := c.pending[0], &b.resp
	length, end, connection := resp.BodyLength(ex.head), endNotYet, ""
	onlyBackendCloses := resp.Close && !ex.close && length != http1.UntilClose
	switch {
	case resp.IsInterim():
		// The final response is still to come.
	case resp.Status == http.StatusSwitchingProtocols && mentionsH2C(resp.Upgrade):
		end = endHTTP2
	case resp.Status == http.StatusSwitchingProtocols, ex.connect && resp.Status/100 == 2:
		// The following bytes are no longer HTTP.
		length, end = 0, endSplice
	case b.diverted && onlyBackendCloses && (c.shared || c.isNextWaitingLocked()):
		// Others use the caller's connection too, so only the connection to the destination ends.
		connection, b.spent = "keep-alive", true
	case length == http1.UntilClose, (resp.Close || ex.close) && b.diverted:
		// The close of a diverted backend is not mirrored, so the router closes by itself.
		end = endClose
	case resp.Close, ex.close:
		c.final = true
	case (isClosed(c.opts.Drain) || c.isShed()) && len(c.pending) == 1 && !c.isNextWaitingLocked():
		// The caller should reconnect, and no request would be lost.
		end, connection = endClose, "close"
	}
	// The mutex is released for the write, and no request may be admitted behind a last response.
	c.closing = end != endNotYet
	var err error
	c.respondLocked(func() { err = b.copyResponse(c.out, length, connection) })
	switch _, malformed := errors.AsType[*http1.Error](err); {
	case (malformed || isEOF(err)) && !b.diverted:
		c.mirrorEndLocked(b, err)
	case err != nil:
		// Part of the response may have been sent, and the caller must not take it for the whole.
		c.endLocked(endReset)
	case end == endClose:
		c.closeAfterResponseLocked()
	case end == endSplice:
		c.spliceLocked(false)
	case end != endNotYet:
		c.endLocked(end)
	case !resp.IsInterim():
		b.idleSince = time.Now()
		c.completeLocked()
	}
}

// isNextWaitingLocked reports whether one request is pending, and another has begun to arrive behind it.
func (c *http1Conn) isNextWaitingLocked() bool {
	return len(c.pending) == 1 && (c.backlog || c.hasNextRequestLocked())
}

// copyResponse writes b.resp and its body of the given length. connection, unless empty, replaces that field's value.
func (b *backend) copyResponse(w io.Writer, length int64, connection string) error {
	if head := b.rewriteHead(connection); head != nil {
		b.in.SkipHead()
		if _, err := w.Write(head); err != nil {
			return err
		}
	}
	return b.in.CopyMessage(w, length)
}

// rewriteHead returns the head to send instead of that of b.resp, or nil.
func (b *backend) rewriteHead(connection string) (head []byte) {
	defer progress.Watch().End()
	raw := b.resp.Raw
	if connection != "" {
		head = b.resp.Replace("connection", "Connection: "+connection+"\r\n")
		raw = head
	}
	if b.private && b.resp.Status >= http.StatusOK && !isStale(b.conn) {
		head = makeHeadPrivate(raw)
	}
	return head
}

// completeLocked removes the oldest pending request, which has been answered.
func (c *http1Conn) completeLocked() {
	c.pending = slices.Delete(c.pending, 0, 1)
	c.changed.Broadcast()
	if c.idleCloses {
		// The next request is most likely right now, and its response can announce the close.
		time.AfterFunc(lingerTimeout, c.closeWhenIdle)
	}
}

// closeAfterResponseLocked half-closes at once, because an upload may delay the close.
func (c *http1Conn) closeAfterResponseLocked() {
	if c.ending == endNotYet {
		_ = tunnel.CloseWrite(c.caller)
		c.endLocked(endClose)
	}
}

// mirrorEndLocked passes on anything but an expected response from the default
// destination. err is nil for an unsolicited response, such as status 408.
func (c *http1Conn) mirrorEndLocked(b *backend, err error) {
	_, malformed := errors.AsType[*http1.Error](err)
	if malformed || err == nil {
		// The caller may understand what the router does not.
		c.spliceLocked(malformed || !b.resp.Close)
		return
	}
	c.closing = true
	if rest := b.in.Buffered(); len(rest) > 0 {
		c.respondLocked(func() { _, _ = c.caller.Write(rest) })
	}
	if isEOF(err) {
		c.closeAfterResponseLocked()
	} else {
		c.endLocked(endReset)
	}
}

// dropLocked closes a backend and answers its pending requests.
func (c *http1Conn) dropLocked(b *backend) {
	b.dropped = true
	_ = b.conn.Close()
	for b == c.current && len(c.pending) > 0 && c.ending == endNotYet {
		ex := c.pending[0]
		c.router.Observe(BadGateway)
		c.respondLocked(func() { c.writeError(http.StatusBadGateway, explainBadGateway(b.diverted), ex) })
		c.completeLocked()
		if ex.close {
			c.closeAfterResponseLocked()
		}
	}
}
