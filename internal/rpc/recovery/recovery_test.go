package recovery

import (
	"context"
	"net"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/tap"

	"trivet/internal/errs"
	"trivet/test/kit/strict"
)

type buggyCodec struct {
	encoding.CodecV2
	bug func()
}

func (c buggyCodec) Unmarshal(data mem.BufferSlice, v any) error {
	c.bug()
	return c.CodecV2.Unmarshal(data, v)
}

func TestPanicFailsOneCall(t *testing.T) {
	var armed atomic.Bool
	bug := func() {
		if armed.Swap(false) {
			panic(errs.Errorf(codes.Unavailable, strict.Planted)) // a code that clients would retry
		}
	}
	const check = healthpb.Health_Check_FullMethodName
	for name, tc := range map[string]struct {
		method string
		option grpc.ServerOption
	}{
		"interceptor": {check, grpc.ChainUnaryInterceptor(
			func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
				bug()
				return next(ctx, req)
			})},
		"stream": {"/unknown/Method", grpc.UnknownServiceHandler(func(any, grpc.ServerStream) error { bug(); return nil })},
		"tap":    {check, InTapHandle(func(ctx context.Context, _ *tap.Info) (context.Context, error) { bug(); return ctx, nil })},
		"codec":  {check, ForceServerCodecV2(buggyCodec{encoding.GetCodecV2("proto"), bug})},
	} {
		t.Run(name, func(t *testing.T) {
			ln, err := net.Listen("tcp", "127.0.0.1:0")
			if err != nil {
				t.Fatal(err)
			}
			server := NewServer(tc.option)
			defer server.Stop()
			healthpb.RegisterHealthServer(server, health.NewServer())
			go func() { _ = server.Serve(ln) }()
			conn, err := grpc.NewClient(ln.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()
			call := func(method string) error {
				return conn.Invoke(t.Context(), method, new(healthpb.HealthCheckRequest), new(healthpb.HealthCheckResponse))
			}
			armed.Store(true)
			if err := call(tc.method); errs.Code(err) != codes.Internal {
				t.Errorf("the call that panics: %v, want Internal", err)
			}
			if err := call(check); err != nil {
				t.Errorf("the next call: %v", err)
			}
		})
	}
}
