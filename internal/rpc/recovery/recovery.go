// Package recovery builds gRPC servers on which a panic fails one call, with the code Internal.
// [DescribeHung] reports a call that hangs.
//
// gRPC calls codecs, taps and credentials outside of any interceptor, so they have options of their own.
package recovery

import (
	"context"
	"errors"
	"net"
	"path"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/tap"

	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
)

// NewServer is like [grpc.NewServer], but recovers from panics in handlers and interceptors.
// options must add their interceptors with [grpc.ChainUnaryInterceptor] and [grpc.ChainStreamInterceptor].
func NewServer(options ...grpc.ServerOption) *grpc.Server {
	// gRPC runs these before all chained interceptors.
	outermost := []grpc.ServerOption{grpc.UnaryInterceptor(interceptUnary), grpc.StreamInterceptor(interceptStream)}
	return grpc.NewServer(append(outermost, options...)...)
}

func interceptUnary(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (_ any, err error) {
	defer trackCall(ctx, info.FullMethod)()
	defer convertPanic(&err)
	defer panics.RecoverTo(&err)
	return next(ctx, req)
}

func interceptStream(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) (err error) {
	// The handler of a tunnel may rightly outlast its caller, while the other end is slow to take the last data.
	if name := path.Base(info.FullMethod); name != "Tunnel" && name != "Relay" {
		defer trackCall(stream.Context(), info.FullMethod)()
	}
	defer convertPanic(&err)
	defer panics.RecoverTo(&err)
	return next(srv, stream)
}

// convertPanic gives a recovered panic its status, even if the value of the panic has another one.
func convertPanic(err *error) {
	if panicked, ok := errors.AsType[*panics.Error](*err); ok {
		*err = errs.Bug(panicked)
	}
}

// InTapHandle is like [grpc.InTapHandle], but a panic in handle fails the call.
func InTapHandle(handle tap.ServerInHandle) grpc.ServerOption {
	return grpc.InTapHandle(func(ctx context.Context, info *tap.Info) (next context.Context, err error) {
		defer panics.Recover(func(panicked error) { next, err = ctx, errs.Bug(panicked) })
		return handle(ctx, info)
	})
}

// ForceServerCodecV2 is like [grpc.ForceServerCodecV2], but a panic in c fails the call.
func ForceServerCodecV2(c encoding.CodecV2) grpc.ServerOption {
	return grpc.ForceServerCodecV2(codec{c})
}

type codec struct{ encoding.CodecV2 }

func (c codec) Marshal(v any) (_ mem.BufferSlice, err error) {
	defer panics.RecoverTo(&err)
	return c.CodecV2.Marshal(v)
}

func (c codec) Unmarshal(data mem.BufferSlice, v any) (err error) {
	defer panics.RecoverTo(&err)
	return c.CodecV2.Unmarshal(data, v)
}

// Creds is like [grpc.Creds], but a panic in a handshake closes that connection.
func Creds(c credentials.TransportCredentials) grpc.ServerOption { return grpc.Creds(handshaker{c}) }

type handshaker struct {
	credentials.TransportCredentials
}

func (h handshaker) ServerHandshake(conn net.Conn) (_ net.Conn, _ credentials.AuthInfo, err error) {
	defer panics.RecoverTo(&err)
	return h.TransportCredentials.ServerHandshake(conn)
}
