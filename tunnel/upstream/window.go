package upstream

import (
	"context"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"trivet/internal/rpc/tlsbatch"
	"trivet/tunnel/flow"
)

// A stream's receive window is the most that a server buffers when the other end of the tunnel does
// not read. It also limits the stream to one window for each round trip. Sizes are in bytes.
const (
	// initialWindow is enough inside a cluster, and for 40 Mbit/s at a round trip of 50 ms.
	initialWindow = 256 << 10
	// maxWindow allows 500 Mbit/s at that round trip.
	maxWindow = 4 << 20
	// connWindow bounds only the data in flight, because gRPC returns this credit on receipt.
	connWindow = 8 << 20

	// processGrowth bounds the growth of all windows of a process.
	processGrowth = 256 << 20
)

const (
	// maxRoundTrip is the longest round trip for which a window grows. A sender that needs longer to
	// use its window is slow for another reason.
	maxRoundTrip = 500 * time.Millisecond
	// minRoundTrip is the shortest. A receiver that never waits this long for data gains nothing from more of it.
	minRoundTrip = 5 * time.Millisecond
)

// ServerOptions returns the flow control and the buffers of a gRPC server with tunnels. Every stream starts with a
// small window. A tunnel's window doubles while it limits the sender; see [LetWindowGrow].
//
// gRPC's own dynamic windows do not suit tunnels. They grow to 16 MiB for all streams of a connection at
// once, including the stalled ones, and they cost a ping for almost every small request.
func ServerOptions() []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.StaticStreamWindowSize(initialWindow),
		grpc.StaticConnWindowSize(connWindow),
		grpc.WriteBufferSize(tlsbatch.WriteBufferBytes),
		grpc.ChainStreamInterceptor(func(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
			if info.IsClientStream {
				s := &growingStream{ServerStream: stream, meter: windowMeter{size: initialWindow}}
				s.ctx, stream = context.WithValue(stream.Context(), growingKey{}, s), s
			}
			return next(srv, stream)
		}),
	}
}

// LetWindowGrow lets the receive window of the server stream with the context ctx grow within a user's
// [flow.Share]. user is the client that the tunnel serves, also at an agent's end. Call it once.
func LetWindowGrow(ctx context.Context, user string) {
	if s, ok := ctx.Value(growingKey{}).(*growingStream); ok {
		share := growth.Receiving(user)
		s.share.Store(&share)
	}
}

type growingKey struct{}

// A growingStream enlarges its receive window while [Serve] or [Relay] reads from it.
type growingStream struct {
	grpc.ServerStream
	ctx   context.Context
	share atomic.Pointer[flow.Share] // nil until LetWindowGrow
	meter windowMeter
}

func (s *growingStream) Context() context.Context { return s.ctx }

func (s *growingStream) RecvMsg(v any) error {
	m, isTunnel := v.(*message)
	if !isTunnel {
		return s.ServerStream.RecvMsg(v)
	}
	asked := time.Now()
	if err := s.ServerStream.RecvMsg(m); err != nil {
		return err
	}
	if s.meter.record(m.payloadLen(), asked, time.Now()) {
		s.grow()
	}
	return nil
}

// grow doubles the window, as far as is fair, until the stream ends.
func (s *growingStream) grow() {
	share, size := s.share.Load(), s.meter.size
	window, ok := findRecvWindow(s.Context())
	if !ok || share == nil {
		return
	}
	extra := share.Grow(size-initialWindow, min(size, maxWindow-size))
	if 3*extra < size { // too little for recvWindow.grow
		share.Release(extra)
		return
	}
	context.AfterFunc(s.Context(), func() { share.Release(extra) })
	window.grow(uint32(extra))
	s.meter.size += extra
}

// A windowMeter tells whether a receive window limits its sender. It judges each period in which
// one window of data arrives.
type windowMeter struct {
	size int // of the window, in bytes

	// These describe the current period.
	start       time.Time
	received    int
	longestWait time.Duration
}

// record counts n bytes for which the receiver waited from asked to now. It reports whether they end a period in which
// the window was the limit: the sender used all of it in about one round trip, and still left the receiver waiting.
func (w *windowMeter) record(n int, asked, now time.Time) (limiting bool) {
	if w.received == 0 {
		w.start = asked
	}
	w.received += n
	w.longestWait = max(w.longestWait, now.Sub(asked))
	if w.received < w.size {
		return false
	}
	limiting = now.Sub(w.start) <= maxRoundTrip && w.longestWait >= minRoundTrip
	*w = windowMeter{size: w.size}
	return limiting
}

// growth is shared by all servers of this process, because they share its memory.
var growth = flow.Budget{Bytes: processGrowth}
