// Package streamrpc runs gRPC over carrier streams, so that calls to a node service
// survive the loss of their relay. The carrier's TLS session authenticates and
// encrypts the calls; there is no second handshake.
package streamrpc

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/rpcroles"
	"trivet/internal/errs"
	"trivet/internal/limit"
	"trivet/internal/rpc/connqueue"
	"trivet/tunnel"
	"trivet/tunnel/carrier"
	"trivet/tunnel/flow"
)

const (
	// resumeTimeout is how long calls survive without a carrier. It covers a leader
	// election, but is short because the trace of a killed client runs until then.
	resumeTimeout = 8 * time.Second
	// maxConns limits the gRPC connections in one mux.
	maxConns = 1024
	// windowBudget limits the flow control windows of one listener, in bytes.
	windowBudget = 32 << 20
)

type listener struct {
	net.Listener
	node    *carrier.Node
	streams *connqueue.Listener
	wg      sync.WaitGroup
	err     error // set before streams is closed
}

// A Gatekeeper is a listener that decides which authenticated users may have streams.
type Gatekeeper interface {
	// Admit returns an error to refuse a stream.
	Admit(context.Context, carrier.Peer) error
	// Monitor returns an error when the user loses access, or nil when ctx is done.
	// peer returns the latest login.
	Monitor(ctx context.Context, peer func() carrier.Peer) error
}

// A servedStream reports when the gRPC server closes it.
type servedStream struct {
	*carrier.Stream
	closed func()
}

func (s *servedStream) Close() error {
	s.closed()
	return s.Stream.Close()
}

// NewListener serves carriers on inner, from users with one of roles, and returns a
// listener for their streams. Closing it closes inner and resets all streams. The
// gRPC server must use [Credentials]. inner may be a [Gatekeeper].
func NewListener(inner net.Listener, certs *pki.Source, roles []pki.Role, logger *slog.Logger) net.Listener {
	l := &listener{Listener: inner, streams: connqueue.New(inner.Addr(), 0)}
	l.node = carrier.NewNode(carrier.NodeConfig{Config: carrier.Config{
		TLS:    pki.ServerConfig(certs, pki.Policy{ALPN: []string{carrier.ALPN}, Roles: roles}),
		Handle: l.handleStream, Budget: &flow.Budget{Bytes: windowBudget}, Logger: logger,
		MaxStreams: maxConns, ResumeTimeout: resumeTimeout, Recheck: certs.Recheck,
	}})
	l.wg.Go(func() {
		defer l.streams.Close()
		l.err = l.acceptCarriers(logger)
	})
	return l
}

func (l *listener) acceptCarriers(logger *slog.Logger) error {
	for {
		conn, err := l.Listener.Accept()
		if err != nil {
			return fmt.Errorf("accept carrier: %w", err)
		}
		l.wg.Go(func() {
			err := l.node.Serve(conn, nil)
			logger.Debug("service carrier closed", "err", err)
		})
	}
}

func (l *listener) handleStream(ctx context.Context, st *carrier.Stream) {
	if st.Request().GetGrpc() == nil {
		st.Reset(errs.New(codes.Unimplemented, tunnel.ReasonRejected, "this service accepts only gRPC streams"))
		return
	}
	gate, gated := l.Listener.(Gatekeeper)
	if gated {
		if err := gate.Admit(ctx, st.Peer()); err != nil {
			st.Reset(err)
			return
		}
	}
	ctx, closed := context.WithCancel(ctx)
	defer closed()
	if !l.streams.Put(ctx, &servedStream{st, closed}) {
		st.Reset(nil)
	}
	if gated {
		if err := gate.Monitor(ctx, st.Peer); err != nil {
			st.Reset(err)
		}
	}
}

func (l *listener) Accept() (net.Conn, error) {
	conn, err := l.streams.Accept()
	if err != nil {
		return nil, l.err
	}
	conn.(*servedStream).Accept()
	return conn, nil
}

func (l *listener) Close() error {
	err := l.Listener.Close()
	l.node.Close()
	l.wg.Wait()
	return err
}

// Limits returns the options that bound the data that a connection can make a gRPC server buffer. The
// window of a call is a quarter of maxRequestBytes, and at least 64 KiB. It is static, because a
// client could make a dynamic one grow to 16 MiB.
func Limits(maxCalls uint32, maxRequestBytes int) []grpc.ServerOption {
	window := int32(max(maxRequestBytes/4, 64<<10))
	return append(limit.ServerOptions(maxRequestBytes, maxCalls),
		grpc.StaticStreamWindowSize(window), grpc.StaticConnWindowSize(4*window))
}

// Authorize returns the options that refuse a call unless [rpcroles.Node] allows it for the caller's role.
func Authorize() []grpc.ServerOption {
	unary := func(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		if err := checkRole(ctx, info.FullMethod); err != nil {
			return nil, err
		}
		return next(ctx, req)
	}
	stream := func(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
		if err := checkRole(ss.Context(), info.FullMethod); err != nil {
			return err
		}
		return next(srv, ss)
	}
	return []grpc.ServerOption{grpc.ChainUnaryInterceptor(unary), grpc.ChainStreamInterceptor(stream)}
}

func checkRole(ctx context.Context, method string) error {
	if id, rule := Caller(ctx).ID, rpcroles.Node[method]; !rule.Allows(id.Role) {
		return errs.Status(rpcroles.Denial(id, method, rule.Roles))
	}
	return nil
}

// Caller returns the caller of an RPC and its verified certificate. The server must use [Credentials].
func Caller(ctx context.Context) carrier.Peer {
	p, _ := peer.FromContext(ctx)
	info, _ := p.AuthInfo.(credentials.TLSInfo)
	id, _ := pki.PeerID(info.State)
	return carrier.Peer{ID: id, TLS: info.State}
}

// Credentials returns transport credentials that accept only carrier streams, and
// expose the carrier's TLS state as [credentials.TLSInfo].
func Credentials() credentials.TransportCredentials { return streamCredentials{} }

type streamCredentials struct{}

func (streamCredentials) ServerHandshake(conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	st, ok := conn.(interface{ Peer() carrier.Peer })
	if !ok {
		return nil, nil, fmt.Errorf("%T is not a carrier stream", conn)
	}
	return conn, credentials.TLSInfo{
		State: st.Peer().TLS, CommonAuthInfo: credentials.CommonAuthInfo{SecurityLevel: credentials.PrivacyAndIntegrity},
	}, nil
}

func (c streamCredentials) ClientHandshake(_ context.Context, _ string, conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return c.ServerHandshake(conn)
}

func (streamCredentials) Info() credentials.ProtocolInfo {
	return credentials.ProtocolInfo{SecurityProtocol: "tls"}
}

func (c streamCredentials) Clone() credentials.TransportCredentials { return c }

func (streamCredentials) OverrideServerName(string) error { return nil }
