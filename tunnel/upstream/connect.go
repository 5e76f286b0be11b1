package upstream

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc"

	"trivet/proto/telepresence/managersvc"
)

// Connect starts a Manager.Tunnel stream and performs the [Open] handshake, bounded
// by handshakeCtx. The stream lasts until it is aborted or ctx is done. On error
// the stream is already released. With [AllowRedirect], the error may be a [*RedirectError].
func Connect(
	ctx, handshakeCtx context.Context, server grpc.ClientConnInterface, si StreamInfo, clientSession string,
) (*ClientStream, error) {
	ctx, abort := context.WithCancel(ctx)
	stop := context.AfterFunc(handshakeCtx, abort)
	stream, err := managersvc.NewManagerClient(server).Tunnel(ctx, grpc.ForceCodecV2(Codec{}))
	if err != nil {
		abort()
		return nil, fmt.Errorf("open tunnel: %w", cmp.Or(context.Cause(handshakeCtx), err))
	}
	s := NewClientStream(stream, abort)
	_, err = Open(handshakeCtx, s, si, clientSession)
	if !stop() && err == nil {
		err = context.Cause(handshakeCtx) // canceled just after the handshake
	}
	if errors.Is(err, errEndedEarly) {
		err = cmp.Or(readRedirect(stream), err)
	}
	if err != nil {
		abort()
		return nil, cmp.Or(context.Cause(handshakeCtx), err)
	}
	return s, nil
}
