package serverpool

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"

	"trivet/internal/errs"
	"trivet/internal/retry"
)

// maxMessageSize is the largest response in bytes. An intercept snapshot holds
// the environment of every intercept and can exceed gRPC's default of 4 MiB.
const maxMessageSize = 16 << 20

// A server holds the connections to one address.
type server struct {
	pool *Pool
	addr string

	// Guarded by pool.mu.
	attempt *dialAttempt     // the latest one; nil before the first
	down    bool             // the last dial failed, or its connection hung
	data    *grpc.ClientConn // nil until used
}

// A dialAttempt is shared by all callers that need the same server.
type dialAttempt struct {
	done chan struct{} // closed once conn or err is set
	conn *Conn
	err  error
}

// usable reports whether the dial is in progress or its connection still works.
func (a *dialAttempt) usable() bool {
	select {
	case <-a.done:
		return a.err == nil && !a.conn.broken()
	default:
		return true
	}
}

// connect returns the server's connection, dialing if necessary.
func (s *server) connect(ctx context.Context) (*Conn, error) {
	a := s.startDial()
	select {
	case <-a.done:
		return a.conn, a.err
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
}

// startDial starts a dial unless the latest attempt is still usable.
func (s *server) startDial() *dialAttempt {
	p := s.pool
	p.mu.Lock()
	defer p.mu.Unlock()
	if s.attempt != nil && s.attempt.usable() {
		return s.attempt
	}
	a := &dialAttempt{done: make(chan struct{})}
	s.attempt = a
	if p.ctx.Err() != nil {
		a.err = ErrClosed
		close(a.done)
		return a
	}
	p.wg.Go(func() {
		a.conn, a.err = s.dial(p.ctx)
		s.setDown(a.err != nil)
		close(a.done)
		if a.err == nil {
			a.conn.supervise(p.ctx)
		}
	})
	return a
}

func (s *server) isDown() bool {
	s.pool.mu.Lock()
	defer s.pool.mu.Unlock()
	return s.down
}

func (s *server) setDown(down bool) {
	s.pool.mu.Lock()
	defer s.pool.mu.Unlock()
	s.down = down
	if !down && s.data != nil {
		s.data.ResetConnectBackoff()
	}
}

// dial opens a connection and checks that the server responds on it.
func (s *server) dial(ctx context.Context) (*Conn, error) {
	timeout := s.pool.cfg.DialTimeout
	ctx, cancel := context.WithTimeoutCause(ctx, timeout,
		errs.New(codes.Unavailable, ReasonNoAnswer, "no response within %s", timeout))
	defer cancel()
	tlsConn, err := s.dialTLS(ctx)
	if err != nil {
		return nil, cmp.Or(context.Cause(ctx), err)
	}
	conn, err := newConn(s, tlsConn)
	if err != nil {
		return nil, errors.Join(err, tlsConn.Close())
	}
	if err := conn.ping(ctx); err != nil {
		conn.close()
		return nil, cmp.Or(context.Cause(ctx), err)
	}
	return conn, nil
}

// dialTLS performs the handshake outside gRPC, which would flatten its errors
// into strings.
func (s *server) dialTLS(ctx context.Context) (*tls.Conn, error) {
	cfg := &s.pool.cfg
	raw, err := cfg.Dialer.Dial(ctx, s.addr)
	if err != nil {
		return nil, err
	}
	conn := tls.Client(raw, cfg.Credentials.TLS)
	if err := conn.HandshakeContext(ctx); err != nil {
		_ = raw.Close()
		return nil, cfg.Credentials.Explain(err)
	}
	return conn, nil
}

// newClient returns a gRPC client over the TLS connections that dial returns.
func (s *server) newClient(dial func(context.Context) (net.Conn, error), opts ...grpc.DialOption) (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///"+s.addr, append(opts,
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return dial(ctx) }),
		grpc.WithTransportCredentials(insecure.NewCredentials()), // dial has done TLS
		grpc.WithNoProxy(),
		grpc.WithDisableServiceConfig(),
		grpc.WithDisableRetry(), // the pool retries, possibly on another server
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxMessageSize)),
	)...)
}

// dataClient implements [Conn.Data].
func (s *server) dataClient() (grpc.ClientConnInterface, error) {
	p := s.pool
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.ctx.Err() != nil {
		return nil, ErrClosed
	}
	if s.data != nil {
		return s.data, nil
	}
	data, err := s.newClient(
		func(ctx context.Context) (net.Conn, error) { return s.dialTLS(ctx) },
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: backoff.Config{
			BaseDelay: retry.DefaultMin, MaxDelay: retry.DefaultMax, Multiplier: 2, Jitter: 0.25,
		}, MinConnectTimeout: p.cfg.DialTimeout}),
		grpc.WithStreamInterceptor(func(
			ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption,
		) (grpc.ClientStream, error) {
			return open(p.addMetadata(ctx), desc, cc, method, opts...)
		}))
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", s.addr, err)
	}
	s.data = data
	return data, nil
}

// closeData closes the data connection, which fails the streams on it.
func (s *server) closeData() {
	s.pool.mu.Lock()
	data := s.data
	s.data = nil
	s.pool.mu.Unlock()
	if data != nil {
		_ = data.Close()
	}
}
