package httproute

import (
	"context"
	"io"
	"log"
	"math"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/http/http1"
	"trivet/internal/rpc/connqueue"
	"trivet/internal/runtime/panics"
	"trivet/internal/runtime/progress"
	"trivet/tunnel"
)

// Limits of a caller's HTTP/2 connection. Diverted requests beyond them get status 503.
const (
	// maxStreams is as many as the connection's window can be shared by (RFC 9113, section 6.9.1).
	// A caller with more requests waits, or opens another connection.
	maxStreams = math.MaxInt32 / uploadWindow
	// A destination at a breakpoint leaves streams for other destinations, and all diverted requests
	// together leave streams for the default destination.
	maxStreamsPerDestination = 2048
	maxDivertedStreams       = 3072

	// uploadWindow is the flow-control window of a request, in bytes. The connection's
	// window is the sum for all streams, so stalled uploads cannot exhaust it.
	uploadWindow = 64 << 10
	// maxFrameSize is the protocol's default, which keeps read buffers small.
	maxFrameSize = 16 << 10
	// maxHeaderBytes limits a head. It is the default of Go servers; other servers allow less.
	maxHeaderBytes = 1 << 20
)

// noticeGrace is how long after the shutdown notice new streams are still served.
const noticeGrace = 3 * time.Second

var discardLog = log.New(io.Discard, "", 0)

func onlyH2C() *http.Protocols {
	p := new(http.Protocols)
	p.SetUnencryptedHTTP2(true)
	return p
}

// An http2Conn routes the streams of an HTTP/2 connection.
type http2Conn struct {
	*serveState
	wire *serverConn
	// ctx is the context of Serve, which outlasts the connection.
	ctx context.Context
	// upgraded holds the response to the request that upgraded the connection, if any.
	upgraded atomic.Pointer[upgradedConn]
	// requestReconnect asks the caller to use a new connection.
	requestReconnect func()
	// closed is closed when package net/http is done with the connection.
	closed <-chan struct{}
	// busy is set while streams are open. wasBusy is set whenever that changes.
	busy, wasBusy atomic.Bool
	// refusing is set once the caller has had time to obey the shutdown notice.
	refusing atomic.Bool

	mu       sync.Mutex
	pools    map[Destination]*pool // guarded by mu; nil once the connection has ended
	diverted int                   // guarded by mu; streams in progress
}

// serveHTTP2 serves conn, which is the caller's connection from its preface on.
func (s *serveState) serveHTTP2(ctx context.Context, conn net.Conn, upgraded *upgradedConn) {
	defer context.AfterFunc(ctx, func() { tunnel.Reset(s.caller) })()
	closed, reconnect, flushed := make(chan struct{}), make(chan struct{}), make(chan struct{})
	c := &http2Conn{
		serveState: s, ctx: ctx, closed: closed, requestReconnect: sync.OnceFunc(func() { close(reconnect) }),
		pools: map[Destination]*pool{},
	}
	c.upgraded.Store(upgraded)
	out := newBatchConn(conn)
	in := newFrameReader(&pacedInput{src: conn, out: out})
	// The preface is not a frame, so it passes unread.
	in.remaining, in.beforeFrame = len(http2Preface), (&frameGate{conn: c}).beforeFrame
	sc := &serverConn{batchConn: out, in: in, onClose: sync.OnceFunc(func() { close(closed) })}
	c.wire = sc
	s.workers.Go(func() {
		defer close(flushed)
		sc.flushLoop()
	})
	server := &http.Server{
		Handler: panics.Handler(c), Protocols: onlyH2C(), ErrorLog: discardLog, ConnState: c.trackState,
		DisableGeneralOptionsHandler: true, MaxHeaderBytes: maxHeaderBytes,
		HTTP2: &http.HTTP2Config{
			MaxConcurrentStreams: maxStreams, MaxReadFrameSize: maxFrameSize,
			MaxReceiveBufferPerStream: uploadWindow, MaxReceiveBufferPerConnection: maxStreams * uploadWindow,
		},
	}
	_ = server.Serve(connqueue.Single(sc)) // returns at once and leaves the connection running

	c.awaitEnd(closed, reconnect)
	// The last frames, such as GOAWAY, may still be in a batch. Send them before the close.
	_ = sc.Close()
	c.closePools()
	<-flushed
	s.closeCaller(ctx)
}

// awaitEnd returns when the connection is closed or drained.
func (c *http2Conn) awaitEnd(closed, reconnect <-chan struct{}) {
	defer panics.Recover(c.fail)
	for silent := time.After(HeadTimeout); ; {
		select {
		case <-silent:
			c.workers.Go(c.connectIfUnused) // the destination may be stalled
			continue
		case <-closed:
			return
		case <-reconnect:
		case <-c.opts.Drain:
		}
		c.drain(closed)
		return
	}
}

// connectIfUnused connects to the default destination for a caller that has sent no request.
// When the destination times out and closes that connection, the caller's connection is closed too.
func (c *http2Conn) connectIfUnused() {
	defer panics.Recover(c.fail)
	c.mu.Lock()
	unused := len(c.pools) == 0
	c.mu.Unlock()
	if !unused {
		return
	}
	d := Decision{To: c.router.Default()}
	p := c.acquirePool(d)
	if p == nil {
		return // the connection has ended
	}
	defer c.releasePool(p, d)
	if m, err := p.reserve(p.ctx); err == nil {
		p.release(m)
	}
}

func (c *http2Conn) trackState(_ net.Conn, state http.ConnState) {
	defer panics.Recover(c.fail)
	c.wasBusy.Store(true)
	c.busy.Store(state != http.StateIdle)
}

// drain tells the caller to open no more streams, and waits until it has closed the
// connection or left it idle.
func (c *http2Conn) drain(closed <-chan struct{}) {
	c.wire.sendShutdownNotice()
	defer time.AfterFunc(noticeGrace, func() { c.refusing.Store(true) }).Stop()
	for {
		select {
		case <-closed:
			return
		case <-time.After(lingerTimeout):
		}
		// Idle means no stream for a whole interval, not just at this moment.
		if !c.busy.Load() && !c.wasBusy.Swap(false) {
			return
		}
	}
}

// ServeHTTP routes one stream.
func (c *http2Conn) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if !c.beginHandler() {
		panic(http.ErrAbortHandler)
	}
	defer c.workers.Done()
	if u := c.upgraded.Load(); u != nil && r.RequestURI == u.path && c.upgraded.CompareAndSwap(u, nil) {
		u.respond(w, r)
		return
	}
	var d Decision
	if isTooLong(r) {
		c.router.Observe(PassedLong)
		d.To = c.router.Default()
	} else {
		d = c.route(r)
	}
	p := c.acquirePool(d)
	if p == nil {
		writeHTTP2Error(w, http.StatusServiceUnavailable, "too many requests are waiting for the intercepting process")
		return
	}
	defer c.releasePool(p, d)

	body := startUpload(r)
	defer body.stop()
	err := p.forward(w, r, body)
	if err != nil {
		c.passFailure(w, r, d.Diverted, err)
	}
}

// beginHandler makes Serve wait for the handler, which must call c.workers.Done. It returns false if the connection has ended.
func (c *http2Conn) beginHandler() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.pools == nil {
		return false
	}
	c.workers.Add(1)
	return true
}

// isTooLong reports whether the head of r exceeds the limits up to which HTTP/1 heads are routed.
func isTooLong(r *http.Request) bool {
	size, fields := len(r.Method)+len(r.RequestURI)+len(r.Host), 0
	for name, values := range r.Header {
		for _, value := range values {
			size += len(name) + len(value)
		}
		fields += len(values)
	}
	return size > http1.MaxHead || fields > http1.MaxFields
}

// A requestView presents an HTTP/2 request to a Router.
type requestView struct {
	http1.Request
	text []byte
}

var requestViews = sync.Pool{New: func() any { return new(requestView) }}

func (v *requestView) store(s string) []byte {
	v.text = append(v.text, s...)
	return v.text[len(v.text)-len(s):]
}

func (c *http2Conn) route(r *http.Request) Decision {
	v := requestViews.Get().(*requestView)
	defer requestViews.Put(v)
	v.Reset()
	v.text = v.text[:0]
	v.Method, v.Target = v.store(r.Method), v.store(r.RequestURI)
	v.Fields = append(v.Fields, http1.Field{Name: v.store("host"), Value: v.store(r.Host)})
	for name, values := range r.Header {
		for _, value := range values {
			v.Fields = append(v.Fields, http1.Field{Name: v.store(name), Value: v.store(value)})
		}
	}
	return c.router.Route(&v.Request)
}

// acquirePool registers a stream. It returns nil at a limit or after the connection has ended.
func (c *http2Conn) acquirePool(d Decision) *pool {
	defer progress.Watch().End()
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.pools == nil {
		return nil
	}
	p := c.pools[d.To]
	if p == nil {
		c.prunePoolsLocked()
		p = newPool(c, d)
		c.pools[d.To] = p
	}
	if d.Diverted {
		if p.streams >= maxStreamsPerDestination || c.diverted >= maxDivertedStreams {
			c.router.Observe(Overloaded)
			return nil
		}
		c.diverted++
	}
	p.streams++
	return p
}

func (c *http2Conn) releasePool(p *pool, d Decision) {
	c.mu.Lock()
	defer c.mu.Unlock()
	p.streams--
	if d.Diverted {
		c.diverted--
	}
	p.lastUsed = time.Now()
}

// prunePoolsLocked keeps a long-lived connection from collecting former destinations.
func (c *http2Conn) prunePoolsLocked() {
	for to, p := range c.pools {
		if p.diverted && p.streams == 0 && time.Since(p.lastUsed) > time.Minute {
			p.close()
			delete(c.pools, to)
		}
	}
}

func (c *http2Conn) closePools() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, p := range c.pools {
		p.close()
	}
	c.pools = nil
}

// DialHandler returns a connection for [Router.Dial] on which h serves HTTP/1 and HTTP/2, until
// the connection is closed.
func DialHandler(h http.Handler) net.Conn {
	near, far := tunnel.Pipe()
	server := &http.Server{Handler: panics.Handler(h), Protocols: onlyH2C(), ErrorLog: discardLog}
	server.Protocols.SetHTTP1(true)
	_ = server.Serve(connqueue.Single(far)) // returns at once and leaves the connection running
	return near
}
