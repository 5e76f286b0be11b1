//go:build linux

package rowapi

import (
	"context"
	"errors"
	"runtime"

	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	protocodec "google.golang.org/grpc/encoding/proto"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"trivet/internal/errs"
	"trivet/internal/rpc/decoded"
)

const (
	// maxDecodedBytes limits the memory of a request.
	maxDecodedBytes = 1 << 20
	// minBufferBytes is above the size up to which gRPC does not return buffers to their pool.
	minBufferBytes = 1<<10 + 1
	// maxErrorLength limits the message of an error, which may quote the request, in characters.
	maxErrorLength = 1000
)

// chargeResponses returns the options that charge each response to its connection until gRPC has
// written it. A call ends without waiting for that, and its client need never read.
func chargeResponses() []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.ForceServerCodecV2(codec{encoding.GetCodecV2(protocodec.Name)}),
		grpc.UnaryInterceptor(func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			resp, err := next(ctx, req)
			if err == nil {
				resp, err = findConn(ctx).encode(resp)
			}
			return resp, shortenError(err)
		}),
		grpc.StreamInterceptor(func(srv any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
			return shortenError(next(srv, chargedStream{stream}))
		}),
	}
}

func shortenError(err error) error {
	if st := status.Convert(err); len(st.Message()) > maxErrorLength {
		return status.Errorf(st.Code(), "%.*s...", maxErrorLength, st.Message())
	}
	return err
}

type chargedStream struct{ grpc.ServerStream }

func (s chargedStream) SendMsg(m any) error {
	m, err := findConn(s.Context()).encode(m)
	if err != nil {
		return err
	}
	return s.ServerStream.SendMsg(m)
}

// encode returns what to send in the place of the message m.
func (c *conn) encode(m any) (any, error) {
	if c == nil {
		return m, nil
	}
	size := max(proto.Size(m.(proto.Message)), minBufferBytes)
	release, err := c.charge(size)
	if err != nil {
		return nil, errs.Status(err)
	}
	data := new(make([]byte, 0, size))
	runtime.AddCleanup(data, func(release func()) { release() }, release) // gRPC drops some buffers of canceled calls
	*data, err = proto.MarshalOptions{UseCachedSize: true}.MarshalAppend(*data, m.(proto.Message))
	return mem.NewBuffer(data, releasingPool{release: release}), err
}

// A releasingPool learns when gRPC is done with one buffer.
type releasingPool struct {
	mem.NopBufferPool
	release func()
}

func (p releasingPool) Put(*[]byte) { p.release() }

// A codec passes on encoded responses, and refuses requests that would decode to large ones.
type codec struct{ encoding.CodecV2 }

func (c codec) Marshal(v any) (mem.BufferSlice, error) {
	if encoded, ok := v.(mem.Buffer); ok {
		return mem.BufferSlice{encoded}, nil
	}
	return c.CodecV2.Marshal(v)
}

func (c codec) Unmarshal(data mem.BufferSlice, v any) error {
	if decoded.Size(data, v) > maxDecodedBytes {
		return errors.New("request has too many elements")
	}
	return c.CodecV2.Unmarshal(data, v)
}
