//go:build linux

package limits

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/tap"

	"trivet/cluster/auth/roles"
	"trivet/internal/errs"
	"trivet/internal/limit"
	"trivet/internal/rpc/decoded"
)

const (
	// headerValueBytes is the memory of a header's entry in the metadata, besides its text.
	headerValueBytes = 64
	// The flow-control windows allow 25 MB/s per stream at a round trip of 40 ms. A stream's must
	// exceed maxUserBytes, because awaitRequest waits for that much while nothing reads it.
	streamWindowBytes, connWindowBytes = 1 << 20, 8 << 20
)

// A Server is a gRPC server whose callers are charged to a Limiter.
type Server struct{ *grpc.Server }

// NewServer returns a Server that uses creds and codec.
func (l *Limiter) NewServer(creds credentials.TransportCredentials, codec encoding.CodecV2, options ...grpc.ServerOption) Server {
	return Server{grpc.NewServer(append([]grpc.ServerOption{
		grpc.Creds(meteredCredentials{creds, l}),
		grpc.ForceServerCodecV2(meteredCodec{codec}),
		grpc.InTapHandle(l.attachCall),
		grpc.ReadBufferSize(0), // the connections have one
		grpc.WriteBufferSize(limit.WriteBufferBytes),
		// Dynamic windows cost a ping and its response for almost every small request.
		grpc.StaticStreamWindowSize(streamWindowBytes), grpc.StaticConnWindowSize(connWindowBytes),
		grpc.MaxRecvMsgSize(MaxMessageBytes), limit.RefuseGzip(),
		grpc.MaxHeaderListSize(limit.MaxHeaderBytes),
		grpc.ConnectionTimeout(limit.PrefaceTimeout),
	}, options...)...)}
}

// attachCall adds the call to the context of a new stream. gRPC runs it on the connection's
// reader, right after the stream's headers.
func (l *Limiter) attachCall(ctx context.Context, info *tap.Info) (context.Context, error) {
	p, _ := peer.FromContext(ctx)
	value, metered := l.conns.Load(p.Addr)
	if !metered {
		return ctx, nil
	}
	conn := value.(*conn)
	l.mu.Lock()
	defer l.mu.Unlock()
	c := conn.calls[conn.lastID]
	if c == nil {
		c = &call{conn: conn} // already reset, so it will not begin
	}
	c.method, c.headers = info.FullMethodName, len(info.FullMethodName)
	for key, values := range info.Header {
		for _, value := range values {
			c.headers += len(key) + len(value) + headerValueBytes
		}
	}
	c.recharge()
	return context.WithValue(ctx, callKey{}, c), nil
}

// RegisterService implements grpc.ServiceRegistrar. An interceptor would not do, because gRPC
// receives and decodes a unary request before it runs one.
func (s Server) RegisterService(desc *grpc.ServiceDesc, impl any) {
	metered := *desc
	metered.Methods, metered.Streams = slices.Clone(desc.Methods), slices.Clone(desc.Streams)
	for i, m := range desc.Methods {
		metered.Methods[i].Handler = meterUnary(m.Handler)
	}
	for i, m := range desc.Streams {
		metered.Streams[i].Handler = meterStream(m)
	}
	s.Server.RegisterService(&metered, impl)
}

func meterUnary(next grpc.MethodHandler) grpc.MethodHandler {
	return func(srv any, ctx context.Context, recv func(any) error, interceptor grpc.UnaryServerInterceptor) (any, error) { //nolint:revive // gRPC's signature
		c := callOf(ctx)
		if c == nil {
			return next(srv, ctx, recv, interceptor)
		}
		reply := &envelope{call: c}
		err := c.run(false, func() error {
			if err := c.awaitRequest(ctx); err != nil {
				return err
			}
			return errs.Status(Meter(ctx, func() (err error) {
				reply.message, err = next(srv, ctx, func(m any) error { return c.receive(recv, m) }, interceptor)
				return err
			}))
		})
		return reply, err
	}
}

func meterStream(desc grpc.StreamDesc) grpc.StreamHandler {
	return func(srv any, stream grpc.ServerStream) error {
		ctx := stream.Context()
		c := callOf(ctx)
		if c == nil {
			return desc.Handler(srv, stream)
		}
		return c.run(true, func() error {
			if !desc.ClientStreams {
				if err := c.awaitRequest(ctx); err != nil {
					return err
				}
			}
			return desc.Handler(srv, meteredStream{stream, c})
		})
	}
}

type meteredStream struct {
	grpc.ServerStream
	call *call
}

func (s meteredStream) RecvMsg(m any) error { return s.call.receive(s.ServerStream.RecvMsg, m) }

func (s meteredStream) SendMsg(m any) error {
	return s.call.send(s.Context(), func() error { return s.ServerStream.SendMsg(&envelope{call: s.call, message: m}) })
}

// An envelope tells the codec, which gets no context, whose message it handles.
type envelope struct {
	call    *call
	message any
	// refusal bypasses gRPC, which would report any error of a codec as Internal.
	refusal error
}

func (c *call) receive(recv func(any) error, m any) error {
	e := &envelope{call: c, message: m}
	if err := recv(e); err != nil {
		return err
	}
	return e.refusal
}

// meteredCodec charges the messages in envelopes.
type meteredCodec struct{ encoding.CodecV2 }

func (m meteredCodec) Marshal(v any) (mem.BufferSlice, error) {
	e, ok := v.(*envelope)
	if !ok {
		return m.CodecV2.Marshal(v)
	}
	data, err := m.CodecV2.Marshal(e.message)
	if err != nil {
		return nil, err
	}
	e.call.queue(data.Len())
	return compact(data), nil
}

// compact replaces data with a copy if its buffers are mostly empty. They stay in memory until
// the peer reads, and only their content is charged.
func compact(data mem.BufferSlice) mem.BufferSlice {
	var capacity int
	for _, b := range data {
		capacity += cap(b.ReadOnlyData())
	}
	if 2*capacity <= 3*data.Len() {
		return data
	}
	defer data.Free()
	return mem.BufferSlice{mem.SliceBuffer(data.Materialize())}
}

func (m meteredCodec) Unmarshal(data mem.BufferSlice, v any) error {
	e, ok := v.(*envelope)
	if !ok {
		return m.CodecV2.Unmarshal(data, v)
	}
	e.refusal = e.call.take(data.Len(), decoded.Size(data, e.message))
	if e.refusal != nil {
		return nil //nolint:nilerr // see envelope.refusal
	}
	return m.CodecV2.Unmarshal(data, e.message)
}

// Unary is an interceptor that moves a connection on the compat port to the account of the
// user whose bearer token it has shown. It must run after authentication.
func (l *Limiter) Unary(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	l.recognizeUser(ctx)
	return next(ctx, req)
}

// Stream is like Unary for streams.
func (l *Limiter) Stream(srv any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	l.recognizeUser(stream.Context())
	return next(srv, stream)
}

func (l *Limiter) recognizeUser(ctx context.Context) {
	c := callOf(ctx)
	if c == nil || !c.conn.plaintext || roles.User(ctx) == "" {
		return
	}
	l.mu.Lock()
	isNew := c.conn.login == nil
	if isNew {
		c.conn.login, c.conn.classified = &login{roles.Caller(ctx), roles.User(ctx)}, time.Time{}
	}
	l.mu.Unlock()
	if isNew {
		c.conn.reclassify()
	}
}
