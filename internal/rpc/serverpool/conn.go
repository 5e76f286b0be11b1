package serverpool

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
)

// HTTP/2 flow control windows in bytes. A few streams fill a 1 Gbit/s path with
// a 50 ms RTT, and a stalled stream holds a bounded amount of memory.
const (
	streamWindow = 1 << 20
	connWindow   = 8 << 20
	// dataStreamWindow is for a node's tunnels, which are many and stay inside the cluster.
	dataStreamWindow = 256 << 10
)

// A Conn is a single TCP connection to one server. It never redials and never
// retries. It implements [grpc.ClientConnInterface] and is owned by its pool.
type Conn struct {
	// Address is the address that was dialed.
	Address string
	// Server is the name in the server's certificate.
	Server string

	pool      *Pool
	server    *server
	cc        *grpc.ClientConn
	socket    *socket
	handshake *handshake
	chain     []*x509.Certificate // the server's
	serving   atomic.Bool         // result of the last health check
	// heartbeat is when the latest batch of heartbeats arrived, or nil.
	heartbeat atomic.Pointer[time.Time]
	// listeners counts the uploads during which the server sends heartbeats.
	listeners atomic.Int32
	// users counts the running functions of RunStream and Do. unusedTicks belongs to closeUnused.
	users       atomic.Int32
	unusedTicks int

	// These belong to the goroutine that dials and supervises the connection.
	rtt       time.Duration // decaying maximum of the health checks' round trips
	delivered int64         // bytes written before the last successful health check

	active context.Context // canceled by retire
	retire context.CancelCauseFunc
}

func newConn(s *server, tlsConn *handshake) (*Conn, error) {
	c := &Conn{
		Address:   s.addr,
		pool:      s.pool,
		server:    s,
		socket:    newSocket(tlsConn.Conn),
		handshake: tlsConn,
		chain:     tlsConn.ConnectionState().PeerCertificates,
	}
	c.active, c.retire = context.WithCancelCause(context.Background())
	if id, err := pki.PeerID(tlsConn.ConnectionState()); err == nil {
		c.Server = id.Name
	}
	var used atomic.Bool
	dialOnce := func(context.Context) (net.Conn, error) {
		if used.Swap(true) {
			return nil, net.ErrClosed
		}
		return c.socket, nil
	}
	var err error
	c.cc, err = s.newClient(dialOnce,
		grpc.WithIdleTimeout(0), grpc.WithInitialWindowSize(streamWindow), grpc.WithInitialConnWindowSize(connWindow))
	return c, err
}

// String returns the server's name and address.
func (c *Conn) String() string { return fmt.Sprintf("%s (%s)", c.Server, c.Address) }

// Retired returns a channel that is closed when the server has died, hung or
// begun to shut down. In the last case, open streams may still finish.
func (c *Conn) Retired() <-chan struct{} { return c.active.Done() }

// Cause returns the reason why c was retired, or nil if it is still in use.
func (c *Conn) Cause() error { return context.Cause(c.active) }

// Data returns a second connection to the same server for bulk streams, so that
// they cannot delay control messages. The pool closes it if the server hangs.
func (c *Conn) Data() (grpc.ClientConnInterface, error) { return c.server.dataClient() }

// broken reports whether c is retired or about to be.
func (c *Conn) broken() bool {
	select {
	case <-c.Retired():
		return true
	case <-c.socket.closed:
		return true
	default:
		return c.socket.readError() != nil
	}
}

// Invoke makes one attempt at a unary RPC. Errors are of type [*errs.Error].
func (c *Conn) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	var header metadata.MD
	opts = append(slices.Clip(opts), grpc.Header(&header))
	err := c.cc.Invoke(c.pool.addMetadata(ctx), method, args, reply, opts...)
	// An enrollment connection has no health checks, so the answer to a renewal describes the cluster.
	if refusal := c.checkCluster(header); refusal != nil {
		return refusal
	}
	c.pool.revision.observe(header)
	c.pool.revision.observeError(err)
	return c.translateError(ctx, err)
}

// NewStream opens a stream. If the connection fails, the stream ends with Unavailable.
func (c *Conn) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption) (grpc.ClientStream, error) {
	s, err := c.cc.NewStream(c.pool.addMetadata(ctx), desc, method, opts...)
	if err != nil {
		return nil, c.translateError(ctx, err)
	}
	if isUpload := !desc.ServerStreams; isUpload {
		c.listenDuringUpload(s.Context())
	}
	return &clientStream{ClientStream: s, conn: c, ctx: ctx}, nil
}

// use calls fn, during which c is not closed for being unused.
func (c *Conn) use(fn func() error) error {
	c.users.Add(1)
	defer c.users.Add(-1)
	return fn()
}

// translateError replaces gRPC's transport errors with their underlying cause.
func (c *Conn) translateError(ctx context.Context, err error) error {
	if err == nil {
		return nil
	}
	e := errs.From(err)
	var cause error
	switch {
	case e.Code == codes.Canceled && ctx.Err() == nil && c.pool.ctx.Err() == nil:
		// gRPC reports Canceled when the pool closes a hung connection.
		cause = c.Cause()
	case e.Code == codes.Unavailable && len(status.Convert(err).Details()) == 0:
		// Servers attach details to their errors, so this came from the transport.
		cause = c.socket.readError()
	}
	if cause == nil {
		return e
	}
	// In TLS 1.3, a client learns that its certificate was rejected only when it reads.
	if explained := c.pool.cfg.Credentials.Explain(cause); isHandshakeRejection(explained) {
		return errs.From(explained)
	}
	return c.lostError(cause)
}

var errClosedByServer = errors.New("connection closed by the server")

// lostError never matches io.EOF, which callers take for the end of a complete stream.
func (c *Conn) lostError(cause error) error {
	if errors.Is(cause, io.EOF) {
		cause = errClosedByServer
	}
	return errs.Errorf(codes.Unavailable, "lost connection to server %s: %w", c, cause)
}

func (c *Conn) close() {
	_ = c.cc.Close()
	_ = c.socket.Close()
}

// clientStream records the revision in a stream's response header.
type clientStream struct {
	grpc.ClientStream
	conn      *Conn
	ctx       context.Context // the caller's
	sawHeader bool
}

func (s *clientStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	s.conn.pool.revision.observeError(err)
	if errs.Code(err) == codes.Canceled {
		return s.conn.translateError(s.ctx, err)
	}
	if err == nil && !s.sawHeader {
		s.sawHeader = true
		if header, err := s.Header(); err == nil { // does not block after the first message
			s.conn.pool.revision.observe(header)
		}
	}
	return err
}
