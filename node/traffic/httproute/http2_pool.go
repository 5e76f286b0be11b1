package httproute

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"trivet/internal/runtime/panics"
	"trivet/tunnel"
)

const (
	// The flow-control windows of a response, in bytes, which a caller that does not read
	// keeps in memory. A socket leads to the same host; a tunnel has a longer round trip.
	socketWindow = 64 << 10
	tunnelWindow = 512 << 10
	// maxConnWindow is so large that only the windows of the streams matter.
	maxConnWindow = 1 << 30
	// maxAttempts limits how often a request is sent to a server that refuses it unseen.
	maxAttempts = 32
	// maxTrailers limits the names in a response's trailers. Package net/http compares each name with
	// all other names.
	maxTrailers = 256
)

var errTooManyTrailers = fmt.Errorf("%w: it has more than %d trailers", errCutResponse, maxTrailers)

// A pool holds a caller's HTTP/2 connections to one destination. It has more than one
// while the server's stream limit is reached or an old connection drains.
type pool struct {
	conn     *http2Conn
	to       Destination
	diverted bool
	private  bool
	// ctx is canceled by close, which closes all connections.
	ctx   context.Context
	close context.CancelFunc
	// The http2Conn's mutex guards streams and lastUsed.
	streams  int
	lastUsed time.Time

	// freed holds a value once a stream has ended, which may leave room for one that waits.
	freed chan struct{}

	mu      sync.Mutex
	members []*member   // guarded by mu
	dialing *dialResult // guarded by mu; nil unless a dial is in progress
	// answered is set once the destination has sent a response.
	answered atomic.Bool
}

// A dialResult is that of a pool's dial. err is set before done is closed.
type dialResult struct {
	done chan struct{}
	err  error
}

// A member is a connection of a pool.
type member struct {
	*http.ClientConn
	raw net.Conn
	// The pool's mutex guards the remaining fields.
	streams int  // reserved and not yet released
	used    bool // has had a stream. The first one reports whatever is wrong with the connection
	ended   bool // takes no more writes; it leaves the pool with its last stream
}

// hasRoom reports whether the server allows another stream. The pool's mutex must be held.
//
// The pool does not use ClientConn.Reserve. If the server lowers its limit below the number of
// reservations, as its first settings may, the requests that hold them wait for each other forever.
func (m *member) hasRoom() bool {
	open, free := m.InFlight(), m.Available()
	return free > 0 && m.streams < open+free
}

func newPool(c *http2Conn, d Decision) *pool {
	p := &pool{conn: c, to: d.To, diverted: d.Diverted, private: d.Private, freed: make(chan struct{}, 1)}
	p.ctx, p.close = context.WithCancel(c.ctx)
	return p
}

// forward proxies a request. It has written nothing if it returns an error other
// than errCutResponse.
func (p *pool) forward(w http.ResponseWriter, r *http.Request, body *upload) error {
	for attempt := 1; ; attempt++ {
		err := p.tryForward(w, r, body)
		if err == nil || attempt == maxAttempts || errors.Is(err, errCutResponse) || !isUnprocessed(err) || !body.rewind() {
			return err
		}
	}
}

func (p *pool) tryForward(w http.ResponseWriter, r *http.Request, body *upload) error {
	m, err := p.reserve(r.Context())
	if err != nil {
		return err
	}
	defer p.release(m)
	out := newOutgoing(r.Context(), r)
	body.attach(out)
	resp, err := m.RoundTrip(out)
	if err != nil {
		return err
	}
	body.commit()
	p.answered.Store(true)
	if p.private && !isStale(m.raw) {
		makeHeaderPrivate(resp.Header)
	}
	return copyResponse(w, resp)
}

// reserve returns a connection with room for one more stream. The server may take long to accept
// another connection, so the streams of the others go on meanwhile.
func (p *pool) reserve(ctx context.Context) (*member, error) {
	for ctx.Err() == nil {
		m, dialing := p.tryReserve()
		if m != nil {
			return m, nil
		}
		select {
		case <-dialing.done:
			if dialing.err != nil {
				return nil, dialing.err
			}
		case <-p.freed:
		case <-ctx.Done():
		}
	}
	return nil, ctx.Err()
}

// tryReserve returns a connection with room or, if there is none, the dial of another.
func (p *pool) tryReserve() (*member, *dialResult) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for i, m := range slices.Backward(p.members) {
		if !m.used || (!m.ended && !isStale(m.raw) && m.hasRoom()) {
			m.streams, m.used = m.streams+1, true
			if p.dialing != nil {
				p.signalFreed() // several streams may have ended
			}
			return m, nil
		}
		// It takes no new stream, and has none to finish.
		if m.streams == 0 {
			_ = m.Close()
			p.members = slices.Delete(p.members, i, i+1)
		}
	}
	if p.dialing == nil {
		result := &dialResult{done: make(chan struct{})}
		p.dialing = result
		p.conn.workers.Go(func() { p.addMember(result) })
	}
	return nil, p.dialing
}

func (p *pool) addMember(result *dialResult) {
	defer panics.Recover(p.conn.fail) // which ends the waiting streams
	m, err := p.dial()
	if err != nil {
		p.mirrorClose()
		// A server that has answered before is gone, and the caller may retry elsewhere.
		if !p.diverted && p.answered.Load() {
			err = errServerGone
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if err == nil {
		p.members = append(p.members, m)
	}
	p.dialing, result.err = nil, err
	close(result.done)
}

func (p *pool) release(m *member) {
	p.mu.Lock()
	defer p.mu.Unlock()
	m.streams--
	p.dropIfEndedLocked(m)
	if p.dialing != nil {
		p.signalFreed()
	}
}

func (p *pool) signalFreed() {
	select {
	case p.freed <- struct{}{}:
	default: // already pending
	}
}

func (p *pool) dropIfEndedLocked(m *member) {
	if m.ended && m.used && m.streams == 0 {
		p.members = slices.DeleteFunc(p.members, func(other *member) bool { return other == m })
	}
}

func (p *pool) dial() (*member, error) {
	raw, err := p.conn.router.Dial(p.ctx, p.to)
	if err != nil {
		return nil, err
	}
	conn := newBatchConn(raw)
	stop := context.AfterFunc(p.ctx, func() { _ = conn.Close() })
	m := &member{raw: raw}
	p.conn.workers.Go(func() {
		defer panics.Recover(p.conn.fail)
		conn.flushLoop()
		p.mirrorClose()
		p.mu.Lock()
		defer p.mu.Unlock()
		m.ended = true
		p.dropIfEndedLocked(m)
	})
	window := tunnelWindow
	if _, ok := raw.(syscall.Conn); ok {
		window = socketWindow
	}
	m.ClientConn, err = newClientConn(p.ctx, notifyingConn{conn, stop}, window)
	if err != nil {
		stop()
		_ = conn.Close()
		return nil, err
	}
	return m, nil
}

// A notifyingConn calls a function when it is closed.
type notifyingConn struct {
	net.Conn
	onClose func() bool
}

func (c notifyingConn) Close() error {
	c.onClose()
	return c.Conn.Close()
}

// mirrorClose makes the caller reconnect when the default destination has ended a
// connection. That server may be shutting down, and the caller can reach another replica.
func (p *pool) mirrorClose() {
	if !p.diverted {
		p.conn.requestReconnect()
	}
}

// newClientConn starts HTTP/2 on conn, with a window in bytes for each response.
func newClientConn(ctx context.Context, conn net.Conn, window int) (*http.ClientConn, error) {
	conn = tunnel.WithReader(conn, newFrameReader(conn))
	t := &http.Transport{
		Protocols: onlyH2C(), DisableCompression: true, MaxResponseHeaderBytes: maxHeaderBytes,
		DialContext: func(context.Context, string, string) (net.Conn, error) { return conn, nil },
		HTTP2: &http.HTTP2Config{
			MaxReadFrameSize: maxFrameSize, MaxReceiveBufferPerStream: window,
			MaxReceiveBufferPerConnection: maxConnWindow,
		},
	}
	return t.NewClientConn(ctx, "http", "backend:80")
}

// newOutgoing returns a client request, without a body, that shares the header of r.
func newOutgoing(ctx context.Context, r *http.Request) *http.Request {
	if _, ok := r.Header["User-Agent"]; !ok {
		r.Header["User-Agent"] = nil // suppresses the default
	}
	u := &url.URL{Scheme: "http", Host: cmp.Or(r.Host, "localhost"), Opaque: r.RequestURI}
	if strings.HasPrefix(r.RequestURI, "//") { // Opaque would read this as a host
		u.Opaque = "//" + u.Host + r.RequestURI
	}
	out := http.Request{Method: r.Method, URL: u, Header: r.Header, ContentLength: r.ContentLength}
	return out.WithContext(ctx)
}

// send writes p, and optionally flushes. It aborts the handler if it fails.
func send(w http.ResponseWriter, p []byte, flush bool) {
	if len(p) > 0 {
		if _, err := w.Write(p); err != nil {
			panic(http.ErrAbortHandler)
		}
	}
	if flush {
		w.(http.Flusher).Flush()
	}
}

var copyBuffers = sync.Pool{New: func() any { return new([maxFrameSize]byte) }}

// copyResponse writes resp to w and closes it. Its errors wrap errCutResponse.
func copyResponse(w http.ResponseWriter, resp *http.Response) error {
	defer resp.Body.Close()
	if len(resp.Trailer) > maxTrailers {
		return errTooManyTrailers
	}
	header := w.Header()
	header["Date"], header["Content-Type"], header["Content-Length"] = nil, nil, nil // suppresses the defaults
	maps.Copy(header, resp.Header)
	for name := range resp.Trailer {
		header.Add("Trailer", name)
	}
	w.WriteHeader(resp.StatusCode)
	if resp.StatusCode == http.StatusNotModified {
		return nil // Content-Length describes a body that is not sent
	}
	// The length is 0 if the headers ended the stream. gRPC needs such headers to stay one frame.
	if resp.ContentLength < 0 {
		send(w, nil, true)
	}
	buf := copyBuffers.Get().(*[maxFrameSize]byte)
	for remaining := resp.ContentLength; ; {
		n, err := resp.Body.Read(buf[:])
		if n > 0 {
			remaining -= int64(n)
			send(w, buf[:n], remaining != 0) // after a panic, the server may still be using buf
		}
		if errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			return fmt.Errorf("%w: %w", errCutResponse, err)
		}
	}
	copyBuffers.Put(buf)
	if len(resp.Trailer) > maxTrailers {
		return errTooManyTrailers
	}
	for name, values := range resp.Trailer {
		header[http.TrailerPrefix+name] = values
	}
	return nil
}
