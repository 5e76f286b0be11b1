package compat

import (
	"context"
	"fmt"

	"google.golang.org/grpc"

	"trivet/proto/telepresence/managersvc"
)

// Connect opens a tunnel at a server of the manager: the stream, which lives
// until Abort or the end of ctx, and the opener's handshake (see Open), which
// limit bounds. After an error nothing is left.
func Connect(ctx, limit context.Context, server grpc.ClientConnInterface, si StreamInfo, clientSession string) (*ClientStream, error) {
	ctx, abort := context.WithCancel(ctx)
	stop := context.AfterFunc(limit, abort)
	stream, err := managersvc.NewManagerClient(server).Tunnel(ctx, grpc.ForceCodecV2(Codec{}))
	if err != nil {
		abort()
		return nil, fmt.Errorf("open tunnel: %w", because(limit, err))
	}
	s := NewClientStream(stream, abort)
	_, err = Open(limit, s, si, clientSession)
	if !stop() && err == nil {
		err = context.Cause(limit) // it came in between
	}
	if err != nil {
		abort()
		return nil, because(limit, err)
	}
	return s, nil
}

// because prefers what ended a context to the error that followed from it.
func because(ctx context.Context, err error) error {
	if cause := context.Cause(ctx); cause != nil {
		return cause
	}
	return err
}
