package serverpool

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/rpc/dialer"
	"trivet/internal/rpc/tlsbatch"
	"trivet/internal/timing/retry"
)

// maxMessageSize is the largest response in bytes. An intercept snapshot holds
// the environment of every intercept and can exceed gRPC's default of 4 MiB.
const maxMessageSize = 16 << 20

const (
	// retryDialWait is how long a retry waits for a new connection to another server.
	retryDialWait = 2 * time.Second
	// maxDataDials limits the search for one server behind a load balancer.
	maxDataDials = 10
)

// A server holds the connections to the server at one address. Several of them share
// the address of a load balancer.
type server struct {
	pool    *Pool
	addr    string
	learned bool // addr is not in Config.Servers

	// Guarded by pool.mu.
	attempt     *dialAttempt     // the latest attempt; nil before the first
	down        bool             // the last dial failed, or its connection hung
	data        *grpc.ClientConn // nil until used
	duplicateAt time.Time        // when a dial last reached a server that was already connected
}

// A dialAttempt is shared by all callers that need the same server.
type dialAttempt struct {
	done    chan struct{} // closed once conn or err is set
	started time.Time
	conn    *Conn
	err     error
}

func (a *dialAttempt) finished() bool {
	select {
	case <-a.done:
		return true
	default:
		return false
	}
}

// usable reports whether the dial is in progress or its connection still works.
func (a *dialAttempt) usable() bool { return !a.finished() || (a.err == nil && !a.conn.broken()) }

// tryConnect returns the server's connection if it has one or can get one quickly.
// Otherwise it returns nil and leaves the result of the dial to a later call.
func (s *server) tryConnect(ctx context.Context) *Conn {
	s.pool.mu.Lock()
	down, duplicateAt := s.down, s.duplicateAt
	s.pool.mu.Unlock()
	if time.Since(duplicateAt) < dialStagger {
		return nil // the address probably leads to only one server
	}
	a := s.startDial()
	if down {
		// The dial will probably fail again, so the caller should not wait for it.
		return nil
	}
	if !a.finished() {
		select {
		case <-a.done:
		case <-time.After(retryDialWait - time.Since(a.started)):
			return nil
		case <-ctx.Done():
			return nil
		}
	}
	return a.conn
}

// startDial starts a dial unless the latest attempt is still usable.
func (s *server) startDial() *dialAttempt {
	p := s.pool
	p.mu.Lock()
	defer p.mu.Unlock()
	if s.attempt != nil && s.attempt.usable() {
		return s.attempt
	}
	a := &dialAttempt{done: make(chan struct{}), started: time.Now()}
	s.attempt = a
	if p.ctx.Err() != nil {
		a.err = ErrClosed
		close(a.done)
		return a
	}
	p.wg.Go(func() {
		conn, err := s.dial(p.ctx)
		s.finishDial(a, conn, err)
		if a.err == nil {
			conn.supervise(p.ctx)
		} else if conn != nil {
			conn.close()
		}
	})
	return a
}

// finishDial publishes the result of a. It rejects a second connection to the same
// server through the same address, so that the next dial can reach another server.
func (s *server) finishDial(a *dialAttempt, conn *Conn, err error) {
	s.pool.mu.Lock()
	defer s.pool.mu.Unlock()
	if err == nil && slices.ContainsFunc(s.pool.servers, func(other *server) bool {
		return other.addr == s.addr && other.connectedToLocked(conn.Server)
	}) {
		conn, err, s.duplicateAt = nil, fmt.Errorf("already connected to %s", conn.Server), time.Now()
	}
	a.conn, a.err, s.down = conn, err, err != nil
	if err == nil {
		s.duplicateAt = time.Time{}
		s.pool.changed.Broadcast()
		if s.data != nil {
			s.data.ResetConnectBackoff()
		}
	}
	close(a.done)
}

// connectedToLocked reports whether s has a working connection to the named server.
func (s *server) connectedToLocked(name string) bool {
	a := s.attempt
	return a != nil && a.finished() && a.usable() && a.conn.Server == name
}

func (s *server) markDown() {
	s.pool.mu.Lock()
	defer s.pool.mu.Unlock()
	s.down = true
}

// dial opens a connection and checks that the server responds on it.
func (s *server) dial(ctx context.Context) (*Conn, error) {
	timeout := s.pool.cfg.DialTimeout
	ctx, cancel := context.WithTimeoutCause(ctx, timeout,
		errs.Errorf(codes.Unavailable, "no response within %s", timeout))
	defer cancel()
	tlsConn, err := s.dialTLS(ctx)
	if _, isLookup := errors.AsType[*net.DNSError](err); isLookup || errs.Reason(err) == dialer.ReasonProxy {
		return nil, err // names the lookup or the proxy even after a timeout
	}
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
func (s *server) dialTLS(ctx context.Context) (*handshake, error) {
	cfg := &s.pool.cfg
	raw, err := cfg.Dialer.Dial(ctx, s.addr)
	if err != nil {
		return nil, err
	}
	conn := &handshake{Conn: tls.Client(&tlsbatch.Socket{Conn: raw}, cfg.Credentials.TLS)}
	if src := cfg.Credentials.Source; src != nil {
		conn.leaf = src.Credentials().Leaf()
	}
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
		grpc.WithReadBufferSize(0), // TLS has one
		grpc.WithUserAgent(UserAgent),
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
	var current atomic.Pointer[handshake]
	data, err := s.newClient(
		func(ctx context.Context) (net.Conn, error) {
			h, err := s.dialData(ctx)
			if err != nil {
				return nil, err
			}
			current.Store(h)
			return tlsbatch.Wrap(h.Conn), nil
		},
		grpc.WithStaticStreamWindowSize(dataStreamWindow), grpc.WithStaticConnWindowSize(connWindow),
		grpc.WithWriteBufferSize(tlsbatch.WriteBufferBytes),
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
	p.wg.Go(func() { p.keepAuthenticated(p.ctx, data, current.Load) })
	return data, nil
}

// dialData connects to the same server as the control connection, whose health checks
// then cover both. If a load balancer keeps choosing other servers, it settles for one of them.
func (s *server) dialData(ctx context.Context) (*handshake, error) {
	for range maxDataDials - 1 {
		conn, err := s.dialTLS(ctx)
		if err != nil {
			return nil, err
		}
		id, err := pki.PeerID(conn.ConnectionState())
		s.pool.mu.Lock()
		same := err == nil && s.connectedToLocked(id.Name)
		s.pool.mu.Unlock()
		if same {
			return conn, nil
		}
		_ = conn.Close()
	}
	return s.dialTLS(ctx)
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
