package streamrpc

import (
	"cmp"
	"context"
	"errors"
	"net"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/tunnel/carrier"
)

// startupGrace is how long a new connection retries. Relays reject connections
// while the node's service is starting.
const startupGrace = 3 * time.Second

// NewClient returns a connection to the service that cfg dials on the named node. It
// overrides cfg.ResumeTimeout and cfg.OnError. The caller must close the connection.
func NewClient(node string, cfg carrier.ClientConfig) (*grpc.ClientConn, error) {
	d := &dialer{node: node, cfg: cfg}
	return grpc.NewClient("passthrough:///"+node,
		grpc.WithTransportCredentials(Credentials()), grpc.WithContextDialer(d.dial),
		grpc.WithUnaryInterceptor(d.interceptUnary), grpc.WithStreamInterceptor(d.interceptStream))
}

// A dialer opens the streams of one gRPC connection.
type dialer struct {
	node string
	cfg  carrier.ClientConfig
	// failure is why there is no stream, or nil while there is one.
	failure atomic.Pointer[errs.Error]
}

func (d *dialer) dial(ctx context.Context, _ string) (net.Conn, error) {
	ctx, giveUp := context.WithCancel(ctx)
	defer giveUp()
	denied, deny := context.WithCancelCause(context.Background())
	cfg, start := d.cfg, time.Now()
	cfg.ResumeTimeout = resumeTimeout
	cfg.OnError = func(err error) {
		if isDenial(err) {
			deny(err)
		}
		if isDenial(err) || time.Since(start) > startupGrace {
			giveUp()
		}
	}
	client := carrier.NewClient(cfg)
	st, err := client.Open(ctx, &carrierv1.Open{Target: &carrierv1.Open_Grpc{Grpc: new(carrierv1.Grpc)}})
	if err != nil {
		client.Close()
		d.recordFailure("cannot reach", cmp.Or(client.Err(), err))
		return nil, err
	}
	d.failure.Store(nil)
	// A denied user cannot resume, so do not wait for the timeout.
	context.AfterFunc(denied, func() { st.Reset(context.Cause(denied)) })
	return &clientConn{Stream: st, client: client, dialer: d}, nil
}

func isDenial(err error) bool { return errs.Code(err) == codes.PermissionDenied }

func (d *dialer) recordFailure(summary string, cause error) {
	if isDenial(cause) {
		d.failure.Store(errs.From(cause))
		return
	}
	d.failure.Store(errs.New(codes.Unavailable, carrier.ReasonNoCarrier, "%s node %s: %w", summary, d.node, cause))
}

// restoreCause returns the cause of a transport error, which gRPC flattens into text.
func (d *dialer) restoreCause(err error) error {
	if failure := d.failure.Load(); failure != nil && status.Code(err) == codes.Unavailable {
		return errs.Status(failure)
	}
	return err
}

func (d *dialer) interceptUnary(
	ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	return d.restoreCause(invoke(ctx, method, req, reply, cc, opts...))
}

func (d *dialer) interceptStream(
	ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	stream, err := open(ctx, desc, cc, method, opts...)
	if err != nil {
		return nil, d.restoreCause(err)
	}
	return clientStream{stream, d}, nil
}

type clientStream struct {
	grpc.ClientStream
	dialer *dialer
}

func (s clientStream) RecvMsg(m any) error { return s.dialer.restoreCause(s.ClientStream.RecvMsg(m)) }

// A clientConn is a stream that owns its carrier.
type clientConn struct {
	*carrier.Stream
	client *carrier.Client
	dialer *dialer
}

func (c *clientConn) Read(p []byte) (int, error) {
	n, err := c.Stream.Read(p)
	if err != nil && !errors.Is(err, net.ErrClosed) {
		c.dialer.recordFailure("lost connection to", cmp.Or(c.client.Err(), err))
	}
	return n, err
}

// Close also ends the mux, so that the node cancels the calls at once.
func (c *clientConn) Close() error {
	err := c.Stream.Close()
	c.client.Close()
	return err
}
