package httproute

import (
	"cmp"
	"context"
	"errors"
	"io"
	"maps"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	// downloadWindow is the flow-control window of a response, in bytes.
	downloadWindow = 512 << 10
	// maxAttempts limits how often a request is sent to a server that refuses it unseen.
	maxAttempts = 32
)

// A pool holds a caller's HTTP/2 connections to one destination. It has more than one
// while the server's stream limit is reached or an old connection drains.
type pool struct {
	conn     *http2Conn
	to       Destination
	diverted bool
	// ctx is canceled by close, which closes all connections.
	ctx   context.Context
	close context.CancelFunc
	// The http2Conn's mutex guards streams and lastUsed.
	streams  int
	lastUsed time.Time

	mu      sync.Mutex // held while dialing
	members []*member  // guarded by mu
}

// A member is a connection of a pool.
type member struct {
	*http.ClientConn
	raw     net.Conn
	streams int // guarded by the pool's mutex
}

func newPool(c *http2Conn, d Decision) *pool {
	p := &pool{conn: c, to: d.To, diverted: d.Diverted}
	p.ctx, p.close = context.WithCancel(c.ctx)
	return p
}

// forward proxies a request. If it returns an error, it has written nothing.
func (p *pool) forward(w http.ResponseWriter, r *http.Request, body *upload) error {
	for attempt := 1; ; attempt++ {
		err := p.tryForward(w, r, body)
		if err == nil || attempt == maxAttempts || !isUnprocessed(err) || !body.rewind() {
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
	if reset, ok := errors.AsType[streamError](err); ok && reset.Code != codeRefusedStream {
		panic(http.ErrAbortHandler) // passes on the reset
	}
	if err != nil {
		return err
	}
	body.commit()
	copyResponse(w, resp)
	return nil
}

// A streamError has the fields of net/http's unexported error for RST_STREAM, which
// converts itself to such types in errors.As.
type streamError struct {
	StreamID, Code uint32
	Cause          error
}

const codeRefusedStream = 0x7

func (streamError) Error() string { return "stream reset" }

// isUnprocessed reports whether the server has certainly not acted on the request.
// Package net/http does not export these errors.
func isUnprocessed(err error) bool {
	reset, _ := errors.AsType[streamError](err)
	return reset.Code == codeRefusedStream ||
		strings.HasSuffix(err.Error(), "graceful shutdown GOAWAY") || strings.HasSuffix(err.Error(), "client conn not usable")
}

// reserve returns a connection with room for one more stream.
func (p *pool) reserve(ctx context.Context) (*member, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for i, m := range slices.Backward(p.members) {
		if !isStale(m.raw) && m.Reserve() == nil {
			m.streams++
			return m, nil
		}
		if m.streams == 0 {
			_ = m.Close()
			p.members = slices.Delete(p.members, i, i+1)
		}
	}
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	m, err := p.dial()
	if err != nil {
		p.mirrorClose()
		return nil, err
	}
	m.streams++
	p.members = append(p.members, m)
	return m, nil
}

func (p *pool) release(m *member) {
	p.mu.Lock()
	defer p.mu.Unlock()
	m.streams--
}

// dial returns a new connection with one stream reserved.
func (p *pool) dial() (*member, error) {
	raw, err := p.conn.router.Dial(p.ctx, p.to)
	if err != nil {
		return nil, err
	}
	conn := newBatchConn(raw)
	p.conn.workers.Go(func() {
		conn.flushLoop()
		p.mirrorClose()
	})
	stop := context.AfterFunc(p.ctx, func() { _ = conn.Close() })
	cc, err := newClientConn(p.ctx, notifyingConn{conn, stop})
	if err == nil {
		err = cc.Reserve()
	}
	if err != nil {
		stop()
		_ = conn.Close()
		return nil, err
	}
	return &member{ClientConn: cc, raw: raw}, nil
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

// newClientConn starts HTTP/2 on conn.
func newClientConn(ctx context.Context, conn net.Conn) (*http.ClientConn, error) {
	t := &http.Transport{
		Protocols: onlyH2C(), DisableCompression: true,
		DialContext: func(context.Context, string, string) (net.Conn, error) { return conn, nil },
		HTTP2: &http.HTTP2Config{
			MaxReadFrameSize: maxFrameSize, MaxReceiveBufferPerStream: downloadWindow, MaxReceiveBufferPerConnection: maxStreams * downloadWindow,
		},
	}
	return t.NewClientConn(ctx, "http", "upstream:80")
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

var copyBuffers = sync.Pool{New: func() any { return new([maxFrameSize]byte) }}

// copyResponse writes resp to w and closes it. A broken body resets the stream.
func copyResponse(w http.ResponseWriter, resp *http.Response) {
	defer resp.Body.Close()
	header, flusher := w.Header(), w.(http.Flusher)
	header["Date"], header["Content-Type"], header["Content-Length"] = nil, nil, nil // suppresses the defaults
	maps.Copy(header, resp.Header)
	for name := range resp.Trailer {
		header.Add("Trailer", name)
	}
	w.WriteHeader(resp.StatusCode)
	// The length is 0 if the headers ended the stream. gRPC needs those to stay one frame.
	if resp.ContentLength < 0 {
		flusher.Flush()
	}
	buf := copyBuffers.Get().(*[maxFrameSize]byte)
	for remaining := resp.ContentLength; ; {
		n, err := resp.Body.Read(buf[:])
		if n > 0 {
			if _, err := w.Write(buf[:n]); err != nil {
				panic(http.ErrAbortHandler) // the server may still be using buf
			}
			if remaining -= int64(n); remaining != 0 {
				flusher.Flush()
			}
		}
		if errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			panic(http.ErrAbortHandler)
		}
	}
	copyBuffers.Put(buf)
	for name, values := range resp.Trailer {
		header[http.TrailerPrefix+name] = values
	}
}
