//go:build linux

package limits

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"math/bits"
	"net"
	"syscall"
	"time"

	"golang.org/x/net/http2"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/experimental"
	"google.golang.org/grpc/mem"

	"trivet/internal/auth/pki"
	"trivet/internal/fault"
	"trivet/internal/limit"
)

const (
	frameHeaderBytes = limit.FrameHeaderBytes
	// prefixBytes is the size of the flag and the length that precede a gRPC message.
	prefixBytes = 5
	// maxSettingsBytes admits 16 settings. gRPC queues a frame's settings without a byte limit.
	maxSettingsBytes = 16 * 6
	// controlBytes is what gRPC can queue for a peer that does not read: 10,000 small replies.
	controlBytes = 2 << 20
	// A TLS connection has a read buffer of its own.
	plainBufferBytes, tlsBufferBytes = 32 << 10, 512
)

var (
	errHugeSettings = errors.New("SETTINGS frame is too large")
	errOldStream    = errors.New("HEADERS frame does not start a new stream")
)

// meteredCredentials put a meter on the connections of a gRPC server.
type meteredCredentials struct {
	credentials.TransportCredentials
	limiter *Limiter
}

func (m meteredCredentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	nc, info, err := m.TransportCredentials.ServerHandshake(raw)
	if err != nil || fault.Planted(fault.UnmeteredConnections) {
		return nc, info, err
	}
	return m.limiter.meter(nc), info, nil
}

func (m meteredCredentials) Clone() credentials.TransportCredentials { return m }

// A conn is the server's end of an HTTP/2 connection. It follows the frames in both directions
// and charges them to a Holding. It changes no byte and leaves all validation to gRPC.
type conn struct {
	net.Conn
	*Holding
	plaintext bool

	// Only the reader uses these.
	in       *limit.FrameReader
	lastID   uint32 // of the newest stream
	resetID  uint32 // of the stream that the previous frame has reset, or 0
	prepaid  int    // the part of connBytes that is charged
	openCost float64

	// Only the writer uses these.
	outHeader []byte // the start of a frame header
	outLeft   int    // payload bytes of the current frame that are yet to be written

	// The Limiter's lock guards these.
	calls      map[uint32]*call // by stream ID, while the stream is open
	login      *login           // nil if the account does not depend on a grant
	classified time.Time
	// abandoned is the charge for the replies to reset streams, which gRPC may still have queued.
	abandoned int
	// writing is set during a Write, and wrote if one has begun since the last audit.
	writing, wrote bool
}

// meter returns nc with a meter, or nc itself if the peer is a server.
func (l *Limiter) meter(nc net.Conn) net.Conn {
	c := &conn{Conn: nc, openCost: connCost, calls: make(map[uint32]*call), classified: time.Now()}
	who := party{Unknown, "address " + limit.Source(nc.RemoteAddr()).String()}
	raw, bufferBytes := nc, plainBufferBytes
	if tc, ok := nc.(*tls.Conn); ok {
		raw, bufferBytes = tc.NetConn(), tlsBufferBytes
		// Enrollment accepts expired certificates, which prove nothing.
		if state := tc.ConnectionState(); state.NegotiatedProtocol != pki.ALPNEnroll {
			var exempt bool
			who, c.login, exempt = l.identify(state)
			if exempt {
				return nc
			}
			c.prepaid = connBytes
		}
	}
	var in io.Reader = nc
	if below, ok := raw.(interface{ Watch(io.Reader) io.Reader }); ok {
		in = below.Watch(nc) // see [limit.Progress]
	}
	c.plaintext, c.in, c.Holding = raw == nc, limit.NewFrameReader(in, bufferBytes, c.admitFrame), l.newHolding(who)
	l.conns.Store(nc.RemoteAddr(), c)
	// This bypasses TLS, whose farewell would block on a peer that does not read.
	c.Attach(func() {
		c.Flush(raw)
		_ = raw.Close()
	}, socketsOf(raw)...)
	l.mu.Lock()
	defer l.mu.Unlock()
	c.audit = c.auditCalls
	c.grow(c.prepaid)
	return c
}

// socketsOf returns the socket below the wrappers of nc, if it has one.
func socketsOf(nc net.Conn) []syscall.RawConn {
	switch c := nc.(type) {
	case syscall.Conn:
		if raw, err := c.SyscallConn(); err == nil {
			return []syscall.RawConn{raw}
		}
	case interface{ NetConn() net.Conn }:
		return socketsOf(c.NetConn())
	}
	return nil
}

// Close implements net.Conn.
func (c *conn) Close() error {
	c.limiter.conns.Delete(c.RemoteAddr())
	defer c.Release()
	c.Flush(c.Conn)
	return c.Conn.Close()
}

// Read implements net.Conn.
func (c *conn) Read(p []byte) (int, error) { return c.in.Read(p) }

// admitFrame charges the next frame before its payload is read, and waits until it is paid for.
func (c *conn) admitFrame() error {
	c.finishReset()
	f, err := c.in.Next()
	switch {
	case err != nil:
		return err
	case f.Type == http2.FrameSettings && f.Length > maxSettingsBytes:
		return errHugeSettings
	case f.Type == http2.FrameHeaders && f.StreamID <= c.lastID:
		// gRPC clients send no trailers, and gRPC would accept the ID after a malformed request.
		return errOldStream
	}
	var start []byte // of the payload: the length of any padding, and a message's prefix
	if f.Type == http2.FrameData {
		b, err := c.in.Peek(frameHeaderBytes + min(int(f.Length), 1+prefixBytes))
		if err != nil {
			return err
		}
		start = b[frameHeaderBytes:]
	}

	c.limiter.mu.Lock()
	delay := c.spend(c.openCost + frameCost + c.receive(f, start))
	c.limiter.mu.Unlock()
	c.openCost = 0
	c.sleep(delay)
	if c.ended.Err() != nil {
		return net.ErrClosed
	}
	return nil
}

// finishReset closes the stream whose reset gRPC has just handled.
func (c *conn) finishReset() {
	if c.resetID == 0 {
		return
	}
	c.limiter.mu.Lock()
	defer c.limiter.mu.Unlock()
	if call := c.calls[c.resetID]; call != nil {
		c.closeStream(c.resetID)
		c.abandon(call.replyBytes())
	}
	c.resetID = 0
}

// receive charges the memory for a frame and returns the cost of its content.
func (c *conn) receive(f http2.FrameHeader, start []byte) (cost float64) {
	size := int(f.Length)
	if f.Type == http2.FrameHeaders {
		// Until its first call, a gate bounds the connection of an unknown caller.
		c.grow(connBytes - c.prepaid)
		c.prepaid, c.lastID = connBytes, f.StreamID
		c.calls[f.StreamID] = newCall(c)
		cost = 1
	}
	call := c.calls[f.StreamID]
	if call == nil {
		return float64(size) * byteCost
	}
	defer call.recharge()
	switch f.Type {
	case http2.FrameHeaders, http2.FrameContinuation:
		call.echo += limit.EchoFactor * size
		cost += float64(size) * headerByteCost
	case http2.FrameData:
		cost = call.price(size)
		if f.Flags.Has(http2.FlagDataPadded) && size > 0 {
			size, start = max(size-1-int(start[0]), 0), start[1:]
		}
		call.addData(size, bufferSize(int(f.Length)), start[:min(len(start), size)])
	case http2.FrameRSTStream:
		c.resetID = f.StreamID
	default:
		cost = float64(size) * byteCost
	}
	if endsStream(f) {
		call.markArrived()
	}
	return cost
}

// gRPC's own pool has so few sizes that a window of frames can take four times its bytes.
func init() {
	pool, _ := mem.NewBinaryTieredBufferPool(8, 11, 12, 13, 14, 15, 20) // these are valid
	experimental.SetDefaultBufferPool(pool)
}

// bufferSize returns the memory in which gRPC keeps a DATA frame of n bytes.
func bufferSize(n int) int {
	if n <= 1<<10 {
		return n + 64 // not pooled, and an entry in a queue
	}
	return 1 << bits.Len(uint(n-1))
}

func endsStream(f http2.FrameHeader) bool {
	return (f.Type == http2.FrameData || f.Type == http2.FrameHeaders) && f.Flags.Has(http2.FlagDataEndStream)
}

func (c *conn) closeStream(id uint32) {
	call := c.calls[id]
	delete(c.calls, id)
	call.open = false
	call.recharge()
}

// Write implements net.Conn.
func (c *conn) Write(p []byte) (int, error) {
	c.limiter.mu.Lock()
	// This comes first, so that a peer that sees the end of a call finds its charges returned.
	c.followFrames(p)
	var dropped int
	if limit.EndsBacklog(p) {
		dropped = c.abandoned
	}
	c.writing, c.wrote = true, true
	c.limiter.mu.Unlock()

	n, err := c.Conn.Write(p)

	c.limiter.mu.Lock()
	defer c.limiter.mu.Unlock()
	c.writing = false
	c.abandon(-dropped)
	return n, err
}

// abandon adds n bytes to the charge for the replies to reset streams.
func (c *conn) abandon(n int) {
	c.abandoned += n
	c.grow(n)
}

// followFrames returns the charges for the frames that start in p.
func (c *conn) followFrames(p []byte) {
	for len(p) > 0 {
		skip := min(c.outLeft, len(p))
		c.outLeft -= skip
		take := min(frameHeaderBytes-len(c.outHeader), len(p)-skip)
		c.outHeader, p = append(c.outHeader, p[skip:skip+take]...), p[skip+take:]
		if len(c.outHeader) < frameHeaderBytes {
			return
		}
		f := limit.ParseFrameHeader(c.outHeader)
		c.outHeader, c.outLeft = c.outHeader[:0], int(f.Length)
		switch call := c.calls[f.StreamID]; {
		case call == nil:
		case f.Type == http2.FrameRSTStream, endsStream(f):
			c.closeStream(f.StreamID)
		case f.Type == http2.FrameData:
			call.markSent(c.outLeft)
		}
	}
}

// auditCalls closes the connection if a call has stalled, and returns the memory of gRPC's
// own queue.
func (c *conn) auditCalls() int {
	for _, call := range c.calls {
		if call.hasStalled() {
			c.evict("time")
		}
	}
	if c.writing {
		return controlBytes
	}
	if !c.wrote {
		c.abandon(-c.abandoned) // gRPC has nothing to write, so it has dropped them
	}
	c.wrote = false
	return 0
}

// reclassifyInterval is how long a user's connection stays in the pool of those with a grant
// without another look. The other direction is checked on every call.
const reclassifyInterval = 30 * time.Second

// reclassify moves the connection if its user has gained or lost all grants.
func (c *conn) reclassify() {
	c.limiter.mu.Lock()
	who := c.login
	due := c.account != nil && (c.account.class == Ungranted || time.Since(c.classified) > reclassifyInterval)
	c.limiter.mu.Unlock()
	if who == nil || !due {
		return
	}
	to := c.limiter.classify(*who)
	c.limiter.mu.Lock()
	defer c.limiter.mu.Unlock()
	c.classified = time.Now()
	c.move(to)
}

// Recognize gives the connection of an RPC on the compat port an account of its own, if it has
// none yet. The handler must have verified name, which is a session or the node of an agent.
func Recognize(ctx context.Context, name string) {
	if c := callOf(ctx); c != nil && c.conn.plaintext {
		c.conn.limiter.mu.Lock()
		defer c.conn.limiter.mu.Unlock()
		if a := c.conn.account; a != nil && a.class == Unknown {
			c.conn.move(party{Stock, name})
		}
	}
}

// Spend charges the caller of an RPC for work that takes as much as a number of calls. It does
// not wait; the caller's next frame does. Outside an RPC it does nothing.
func Spend(ctx context.Context, calls float64) {
	if c := callOf(ctx); c != nil {
		c.conn.limiter.mu.Lock()
		defer c.conn.limiter.mu.Unlock()
		c.conn.spend(calls)
	}
}
