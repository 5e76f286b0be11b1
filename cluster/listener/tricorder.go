//go:build linux

package listener

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/timing/retry"
	"trivet/proto/tricorder/deployersvc"
)

// reconnectPause delays the end of an upstream Tricorder agent's DeployModule stream. The
// agent reconnects without any pause of its own, and leaks two connections each time.
const reconnectPause = 2 * time.Second

// tricorderStreams ends the streams of upstream Tricorder agents in the way that the agents
// survive. An agent crashes if its ReportProcess stream ends with any status but OK,
// which includes the loss of the connection.
type tricorderStreams struct {
	logger *slog.Logger

	mu     sync.Mutex
	cancel context.CancelFunc // guarded by mu; ends the streams of the latest interceptor
}

// endAll ends all streams, present and future, of the interceptors made so far. Their
// server can then drain without having to break a connection.
func (t *tricorderStreams) endAll() { t.replace(nil) }

func (t *tricorderStreams) replace(cancel context.CancelFunc) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.cancel != nil {
		t.cancel()
	}
	t.cancel = cancel
}

// newInterceptor returns the interceptor for a new gRPC server, and ends the streams of
// the server that it replaces.
func (t *tricorderStreams) newInterceptor() grpc.StreamServerInterceptor {
	serving, cancel := context.WithCancel(context.Background())
	t.replace(cancel)
	return func(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
		deploys := info.FullMethod == deployersvc.ModuleDeployer_DeployModule_FullMethodName
		if !deploys && info.FullMethod != deployersvc.ProcessCollector_ReportProcess_FullMethodName {
			return next(srv, stream)
		}
		ctx, cancel := context.WithCancel(stream.Context())
		defer cancel()
		defer context.AfterFunc(serving, cancel)()
		err := next(srv, &contextStream{stream, ctx})
		switch {
		case err == nil || errs.Code(err) == codes.InvalidArgument:
			return err // no upstream agent causes this
		case !deploys:
			t.logger.Debug("process reports of a Tricorder agent ended", "err", err)
			return nil
		case ctx.Err() != nil:
			return errs.Errorf(codes.Unavailable, "this server is closing its connections")
		}
		_ = retry.Sleep(ctx, reconnectPause) // a server that drains does not wait
		return err
	}
}

// A contextStream replaces the context of a stream.
type contextStream struct {
	grpc.ServerStream
	ctx context.Context
}

func (s *contextStream) Context() context.Context { return s.ctx }
